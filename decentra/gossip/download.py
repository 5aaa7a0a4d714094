"""Downloads a blob from the first source that gives it. Peers and readers both use this.

A download goes on where the previous source stopped, and is hashed before it is returned. A peer
that is too slow or sends other bytes is avoided from then on, so it costs time once. Progress is
counted over all attempts, so a source that begins a blob again and again does not seem to work.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace

from decentra.errors import DecentraError, Refused, RejectedPayload, Unreachable
from decentra.ids import Digest, FragmentId, PeerId, digest_of, short
from decentra.protocol import timing
from decentra.protocol.requests import GetBlob, TakeChunk
from decentra.protocol.sources import Backoff

MAX_PARTIAL_BLOBS = 8  # interrupted downloads that are kept
# For one blob and one source. False bytes of another source can make an honest one begin anew.
MAX_COUNTED_COPIES = 2

# Makes one request, over gRPC or libp2p.
Get = Callable[[PeerId, GetBlob, TakeChunk], Awaitable[None]]


@dataclass
class _PartialBlob:
    data: bytearray = field(default_factory=bytearray)
    sources: set[PeerId] = field(default_factory=set)


@dataclass
class _Progress:
    """The bytes of a blob that have counted, by source. It outlasts the partial data."""

    digest: Digest
    num_bytes: Counter[PeerId] = field(default_factory=Counter)


class Downloader:
    """Downloads blobs.

    Args:
        get: Makes the requests.
        backoff: Gets the sources that fail.

    Attributes:
        total_bytes: All that it has received.
        progress_bytes: The same, without what a source has sent beyond `MAX_COUNTED_COPIES`.
    """

    def __init__(self, get: Get, backoff: Backoff | None = None) -> None:
        self.total_bytes = 0
        self.progress_bytes = 0
        self._get = get
        self._backoff = backoff or Backoff()
        self._partial: dict[Digest, _PartialBlob] = {}  # interrupted, oldest first
        self._progress: dict[FragmentId, _Progress] = {}  # for each fragment's unfinished blob

    def progress_bytes_of(self, fragment: FragmentId, digest: Digest) -> int:
        """Returns the part of `progress_bytes` that belongs to an unfinished blob."""
        return self._progress_of(fragment, digest).num_bytes.total()

    async def download(
        self, request: GetBlob, max_bytes: int, sources: Sequence[PeerId], num_waited_for: int = 0
    ) -> bytes:
        """Returns bytes that have the requested digest.

        Args:
            request: The blob.
            max_bytes: A longer answer is rejected.
            sources: The peers to ask, in this order.
            num_waited_for: This many of the first sources may hold the request, see `GetBlob`.

        Raises:
            Refused: All sources have answered that they do not have it.
            Unreachable: No source has given it. The message has the reason of each.
        """
        blob = self._partial.pop(request.digest, None) or _PartialBlob()
        errors = {}
        for index, source in enumerate(sources):
            entry = request.entry if index < num_waited_for else 0
            try:
                return await self._complete(blob, source, replace(request, entry=entry), max_bytes)
            except DecentraError as error:
                errors[source] = error
        self._keep(request.digest, blob)

        reasons = "; ".join(f"{short(source)}: {error}" for source, error in errors.items())
        wanted = f"{request.fragment or 'file'} {request.digest[:12]}"
        message = f"no peer gave {wanted}: {reasons or 'no source is known'}"
        is_missing = bool(errors) and all(isinstance(error, Refused) for error in errors.values())
        raise Refused(message) if is_missing else Unreachable(message)

    async def _complete(
        self, blob: _PartialBlob, source: PeerId, request: GetBlob, max_bytes: int
    ) -> bytes:
        """Gets the rest of a blob from one source, and verifies the whole."""
        loop = asyncio.get_running_loop()
        offset = len(blob.data)
        began = loop.time()
        first_chunk_at = math.inf  # until then, the request may wait in the source's queue

        def take(chunk: bytes) -> None:
            nonlocal first_chunk_at
            first_chunk_at = min(first_chunk_at, loop.time())
            blob.sources.add(source)
            blob.data += chunk
            self._count(request, source, len(chunk), max_bytes)
            if not deadline.expired():
                deadline.reschedule(first_chunk_at + timing.transfer_s(len(blob.data) - offset))
            if len(blob.data) > max_bytes:
                raise RejectedPayload("size", f"expected {max_bytes} bytes at most", peer=source)

        try:
            async with asyncio.timeout(timing.transfer_s(max_bytes)) as deadline:
                await self._get(source, replace(request, offset=offset), take)
            if digest_of(blob.data) != request.digest:
                raise RejectedPayload("digest", "got other bytes than expected", peer=source)
        except RejectedPayload:
            suspects = blob.sources - {source} or {source}
            for suspect in suspects:
                self._backoff.add(suspect, loop.time())
            blob.data.clear()
            blob.sources.clear()
            if source in suspects:
                raise
            # The false bytes may be those of an earlier source, so this one starts anew.
            return await self._complete(blob, source, request, max_bytes)
        except Refused:
            has_broken_off = len(blob.data) > offset
            if has_broken_off or loop.time() - began > timing.CALL_S:  # or has held the request
                self._backoff.add(source, loop.time())
            raise
        except (Unreachable, TimeoutError) as error:
            self._backoff.add(source, loop.time())
            too_slow = f"only {len(blob.data) - offset} bytes in {loop.time() - began:.0f} s"
            raise Unreachable(str(error) or too_slow) from None
        self._progress.pop(request.fragment, None)
        return bytes(blob.data)

    def _count(self, request: GetBlob, source: PeerId, num_bytes: int, max_bytes: int) -> None:
        progress = self._progress_of(request.fragment, request.digest)
        counted = min(num_bytes, MAX_COUNTED_COPIES * max_bytes - progress.num_bytes[source])
        progress.num_bytes[source] += counted
        self._progress[request.fragment] = progress
        self.progress_bytes += counted
        self.total_bytes += num_bytes

    def _progress_of(self, fragment: FragmentId, digest: Digest) -> _Progress:
        progress = self._progress.get(fragment)
        return progress if progress and progress.digest == digest else _Progress(digest)

    def _keep(self, digest: Digest, blob: _PartialBlob) -> None:
        if blob.data:
            self._partial[digest] = blob
        for oldest in list(self._partial)[:-MAX_PARTIAL_BLOBS]:
            del self._partial[oldest]
