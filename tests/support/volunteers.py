"""Trainers without a model, which keep to the protocol. They retry nothing, so no fault hides."""

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass

import torch

from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import encode_packet
from decentra.ids import FragmentId
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.messages import Counters, DeltaId, Heartbeat, Hello, Role
from decentra.protocol.requests import DeltaHeader, GetBlob, PutDeltas
from decentra.runs.run_dir import RunDir
from tests.support.local_service import chunks_of

PROCESS = "p"
HEARTBEAT_S = 5.0


def packets_of(run: RunDir, num_fragments: int) -> dict[FragmentId, bytes]:
    """Returns a random delta of each of a run's first fragments."""
    manifest = run.manifest()
    packets = {}
    for fragment in run.layout(manifest).fragments[:num_fragments]:
        values_N = 1e-3 * torch.randn(fragment.num_elements)
        packets[fragment.id] = encode_packet(
            fragment, values_N, resolve(manifest).codecs.for_module(fragment.module)
        )
    return packets


def weights_of(run: RunDir) -> list[GetBlob]:
    """Returns the requests for a run's initial weights."""
    digests = run.manifest().initial_checkpoint
    return [GetBlob(digest, fragment) for fragment, digest in digests.items()]


@dataclass
class Volunteer:
    """A trainer that is connected. Create it with `enter`."""

    client: AveragingClient
    staying: asyncio.Future[tuple[None, None]]

    @classmethod
    async def enter(
        cls, stack: AsyncExitStack, invite: Invite, port: int, key: Keypair | None = None
    ) -> Volunteer:
        """Joins through a port of loopback, and stays connected until `stack` closes."""
        key = key or Keypair.generate()
        name = key.peer_id[-8:]
        trust = TrustChain(invite.run_id, invite.run_public)
        client = AveragingClient([f"127.0.0.1:{port}"], trust, key=key, token=invite.token)
        stack.push_async_callback(client.close)
        await client.describe()
        await client.join(Role.TRAINER, PROCESS, name)
        session = await client.connect(Hello(key.peer_id, PROCESS, Role.TRAINER, name))
        staying = asyncio.gather(_listen(session), _beat(session))

        async def leave() -> None:
            staying.cancel()
            await asyncio.gather(staying, return_exceptions=True)
            await session.close()

        stack.push_async_callback(leave)
        return cls(client, staying)

    @property
    def is_connected(self) -> bool:
        """Whether its first stream is still open."""
        return not self.staying.done()

    async def download(self, *requests: GetBlob) -> int:
        """Asks for these blobs at once, and returns the number of their bytes."""
        sizes: list[int] = []

        def take(chunk: bytes) -> None:
            sizes.append(len(chunk))

        await asyncio.gather(*(self.client.get_blob(request, take) for request in requests))
        return sum(sizes)

    async def upload(
        self, packets: Mapping[FragmentId, bytes], term_id: str, number: int = 1
    ) -> None:
        """Delivers a delta. The host raises unless it has taken each packet."""
        delta_id = DeltaId(PROCESS, number, term_id=term_id)
        headers = [DeltaHeader(name, delta_id, (1,), len(each)) for name, each in packets.items()]
        await self.client.upload(PutDeltas(tuple(headers)), chunks_of(*packets.values()))


async def _listen(session: GrpcSession) -> None:
    async for _ in session.messages():
        pass
    raise ConnectionError("the host has closed the stream")


async def _beat(session: GrpcSession) -> None:
    while True:
        await session.send(Heartbeat(1, Counters()))
        await asyncio.sleep(HEARTBEAT_S)
