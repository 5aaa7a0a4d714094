"""Decides which callers may read a run, and which connections leave the budget for strangers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from decentra.averaging import rpc
from decentra.errors import Refused, Unreachable, VersionMismatch
from decentra.protocol.auth.credentials import Admission, Ownership, TrustChain
from decentra.protocol.messages import Role
from decentra.protocol.version import PROTOCOL_VERSION
from decentra.runtime.transport.listener import Connection, Listener

MAX_UNADMITTED_CALLS = 16  # on one connection, finished or not

CallMetadata = dict[str, Any]


class AccessControl:
    """Checks the metadata of the service's calls.

    Args:
        trust: Verifies credentials and tokens.
        wall: Returns the Unix time.
        listener: The service's public port.
        is_open: Whether the run has open admission, so that reading needs no invite.
    """

    def __init__(
        self,
        trust: TrustChain,
        wall: Callable[[], float],
        listener: Listener,
        *,
        is_open: bool,
    ) -> None:
        self.is_open = is_open
        self._trust = trust
        self._wall = wall
        self._listener = listener

    def begin_call(self, context: Any) -> CallMetadata:
        """Admits the call's connection if the metadata allows that, or else counts the call.

        Returns:
            The call's metadata.

        Raises:
            Unreachable: The connection has ended, or has made too many calls without credentials.
            VersionMismatch: The caller speaks another protocol.
        """
        connection = self._connection_of(context)
        if connection is None:
            raise Unreachable("this connection has ended; connect to the service's port again")
        if connection.is_admitted:
            return _metadata_of(context)

        connection.num_calls += 1
        if connection.num_calls > MAX_UNADMITTED_CALLS:
            connection.abort()
            raise Unreachable("too many calls without credentials; connect again")
        metadata = _metadata_of(context)
        owner = self._owner_in(metadata)
        if owner is None and self.is_open:
            owner = f"readers at {connection.address}"
        if owner is not None:
            self.admit(context, owner)
        return metadata

    def admit(self, context: Any, owner: str) -> None:
        """Moves the call's connection from the budget for strangers to that of `owner`."""
        connection = self._connection_of(context)
        if connection is not None:
            self._listener.admit(connection, owner)

    def admit_peer(self, context: Any, admission: Admission) -> None:
        """Moves the call's connection to the budget of a peer whose signature it has carried."""
        self.admit(context, _owner_of(admission, "peer"))

    def check_peer(self, metadata: CallMetadata) -> Admission:
        """Returns the admission of a caller that has proved to own it, or raises `Refused`."""
        admission = self._trust.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""))
        # A revoked peer has seen the credentials of all others.
        self._trust.verify(Ownership, metadata.get(rpc.OWNERSHIP_KEY, b""), admission.peer)
        return admission

    def check_reader(self, metadata: CallMetadata) -> Role | None:
        """Checks that a caller may read the run's manifest, log and status.

        That takes a peer's credentials or an invite's token, unless admission is open.

        Returns:
            The caller's role, or None if it has not proved to be a peer.

        Raises:
            Refused: The caller may not read.
        """
        credentials = metadata.get(rpc.CREDENTIALS_KEY, b"")
        if credentials:
            try:
                return self.check_peer(metadata).role
            except Refused:
                if not self.is_open:
                    raise
        if self.is_open:
            return None

        token = metadata.get(rpc.TOKEN_KEY, b"")
        if not token:
            raise Refused("this run is by invitation: show an admission or an invite's token")
        self._trust.check_token(token, self._wall())
        return None

    def _owner_in(self, metadata: CallMetadata) -> str | None:
        """Returns whose valid credentials or token a call shows, if any.

        Peers see each other's credentials. So a connection only counts for the peer itself once it
        has carried a signature of that peer.
        """
        with suppress(Refused):
            admission = self._trust.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""))
            return _owner_of(admission, "credentials of")
        if rpc.TOKEN_KEY in metadata:
            with suppress(Refused):
                token = self._trust.check_token(metadata[rpc.TOKEN_KEY], self._wall())
                return f"invite {token.id}"
        return None

    def _connection_of(self, context: Any) -> Connection | None:
        port = context.peer().rpartition(":")[2]
        if not port.isdecimal():
            return None
        return self._listener.connection_from(int(port))


def _owner_of(admission: Admission, prefix: str) -> str:
    """Returns the name of the budget that an admission's connections count against."""
    if admission.role is Role.OBSERVER:  # an invite admits any number of them, so they share one
        return f"observers of invite {admission.rights.invite}"
    return f"{prefix} {admission.peer}"


def _metadata_of(context: Any) -> CallMetadata:
    """Returns the call's metadata, after checking the protocol version in it."""
    metadata = dict(context.invocation_metadata() or ())
    ours = str(PROTOCOL_VERSION)
    # A client's first call names no version. It learns the service's from the reply.
    theirs = metadata.get(rpc.PROTOCOL_KEY, ours)
    if theirs != ours:
        raise VersionMismatch(
            f"the service speaks protocol {ours}, the caller {theirs[:20]}; update the older one"
        )
    return metadata
