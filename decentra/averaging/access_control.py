"""Authenticates callers of the averaging service and assigns each call to a resource quota.

A caller authenticates with the token from its invite or, after joining, with a signed credential
(`Admission`). An open run also accepts callers that have neither.

An authenticated caller is a `Principal`. Its quota limits the memory and event loop time that its
calls may use. An active peer has a dedicated quota, and all other callers share one quota per
invite.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from decentra.averaging import rpc
from decentra.averaging.calls import Call, CallQuotas
from decentra.errors import Refused, Unreachable
from decentra.ids import PeerId, Principal
from decentra.protocol.auth.credentials import (
    NUM_CACHED_ADMISSIONS,
    Admission,
    Ownership,
    TrustChain,
)
from decentra.protocol.coordination.admission import check_may_read
from decentra.protocol.messages import NO_PEER, Role
from decentra.protocol.run_state import RunState
from decentra.runtime.transport.listener import Listener

MAX_UNADMITTED_CALLS = 16  # Total per unauthenticated connection, including finished calls.

CallMetadata = dict[str, Any]


class AccessControl:
    """Authenticates and authorises calls to the service based on their gRPC metadata.

    Args:
        trust: Verifies credentials and tokens.
        wall_clock: Returns the Unix time.
        listener: The listener on the service's public port.
        host: The id of the storage peer, which runs in the host process and serves the weights.
            Like the organiser, this peer is exempt from quotas.
        state: The state of the run, which the service keeps up to date.
        has_quota: Returns whether a peer currently has a dedicated quota.
    """

    def __init__(
        self,
        trust: TrustChain,
        wall_clock: Callable[[], float],
        listener: Listener,
        host: PeerId,
        state: RunState,
        has_quota: Callable[[PeerId], bool],
    ) -> None:
        self.is_open = state.rules.admission.is_open
        self._state = state
        self._trust = trust
        self._wall_clock = wall_clock
        self._listener = listener
        self._host = host
        self._has_quota = has_quota
        self._quotas = CallQuotas(state.rules.admission.max_peers)
        self._check_ownership = lru_cache(NUM_CACHED_ADMISSIONS)(partial(trust.verify, Ownership))

    def begin_call(self, context: Any) -> Call:
        """Returns a new `Call`, and assigns it to a quota if the caller is authenticated.

        Calls on an unauthenticated connection count towards `MAX_UNADMITTED_CALLS`.

        Raises:
            Unreachable: The connection is closed, or has made too many calls without credentials.
        """
        port = context.peer().rpartition(":")[2]
        connection = self._listener.connection_from(int(port)) if port.isdecimal() else None
        if connection is None or connection.is_aborted:
            raise Unreachable("the connection is closed; reconnect to the service's port")
        if not connection.is_admitted:
            connection.num_calls += 1
        if not connection.is_admitted and connection.num_calls > MAX_UNADMITTED_CALLS:
            connection.abort()
            raise Unreachable("too many unauthenticated calls; reconnect")

        start_cpu_s = time.thread_time()
        metadata = dict(context.invocation_metadata() or ())
        call = Call(context, metadata, connection, None, self._quotas)
        principal = self._authenticate(metadata) or self._quotas.get_principal(connection)
        if principal is None and self.is_open:
            principal = Principal(NO_PEER, is_observer=True)
        if principal is not None:
            self.admit(call, principal)
            call.charge(time.thread_time() - start_cpu_s)
        return call

    def admit(self, call: Call, principal: Principal) -> None:
        """Assigns a call and its connection to a principal's quota."""
        if principal.peer == self._host:
            self.exempt(call, "the host")
            return
        if not principal.invite:  # In an open run, the IP address is used in place of an invite.
            principal = replace(principal, invite=f"at {call.connection.address}")
        call.principal = replace(principal, has_quota=self._has_quota(principal.peer))
        self._listener.admit(call.connection, call.principal.quota_key)
        self._quotas.admit(call.connection, call.principal)

    def grant_quota(self, call: Call, principal: Principal) -> None:
        """Like `admit`, but first withdraws the quotas of peers that have lost their slot.

        A run has `max_peers` slots. Use this method when a peer joins or connects, because it may
        have been given the slot of another peer.
        """
        self._quotas.demote(self._has_quota)
        self.admit(call, principal)

    def exempt(self, call: Call, owner: str) -> None:
        """Exempts a call and its connection from all quotas, so they are never throttled."""
        call.principal = None
        self._listener.admit(call.connection, owner)
        self._quotas.release(call.connection)

    def end_revoked(self) -> None:
        """Terminates the connections, calls and queued work of all revoked principals."""
        self._quotas.end_revoked(self._trust.revoked)

    def check_peer(self, metadata: CallMetadata) -> Admission:
        """Returns the caller's credential. Raises `Refused` unless the caller owns its key."""
        admission = self._trust.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""))
        # Peers see each other's credentials, so a revoked peer could present someone else's. The
        # caller must therefore also prove that it holds the matching private key.
        self._check_ownership(metadata.get(rpc.OWNERSHIP_KEY, b""), admission.peer)
        return admission

    def check_reader(self, metadata: CallMetadata) -> Role | None:
        """Checks that a caller may read the run's manifest, log and status.

        Reading requires a peer's credentials or an invite token, unless admission is open. A token
        that admits no more peers works only together with a member's key.

        Returns:
            The caller's role, or None if the caller is not authenticated as a peer.

        Raises:
            Refused: The caller is not authorised to read the run.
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
            raise Refused("this run is invite-only: a credential or an invite token is required")
        invite = self._trust.check_token(token, self._wall_clock())
        if not self._has_member_key(metadata):
            check_may_read(self._state, invite.id, invite.uses)
        return None

    def _has_member_key(self, metadata: CallMetadata) -> bool:
        """Returns whether the caller is a member. A crash can leave it without credentials."""
        try:
            _, peer = self._check_ownership(metadata.get(rpc.OWNERSHIP_KEY, b""), None)
        except Refused:
            return False
        return peer in self._state.members and peer not in self._trust.revoked

    def _authenticate(self, metadata: CallMetadata) -> Principal | None:
        """Returns the principal identified by a call's credentials or invite token, or None."""
        with suppress(Refused):
            return self.check_peer(metadata).principal
        if rpc.TOKEN_KEY in metadata:
            with suppress(Refused):
                token = self._trust.check_token(metadata[rpc.TOKEN_KEY], self._wall_clock())
                return Principal(NO_PEER, token.id, is_observer=True)
        return None
