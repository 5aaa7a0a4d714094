"""The budgets of an invite leave room for the heaviest honest use."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import torch
from torch import nn

from decentra import Swarm
from decentra.deltas.compression.packet import encode_packet
from decentra.deltas.fragments.layout import MAX_ELEMENTS, MAX_FRAGMENTS, MIN_FRAGMENTS
from decentra.ids import FragmentId
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import DeltaHeader, PutDeltas
from decentra.runs.run_dir import RunDir
from tests.support.hosting import Guest, Hosted, hosted, run_scenario
from tests.support.local_service import chunks_of, local_service

NUM_VOLUNTEERS = 20
WIDTH = 4096
TRIAL_S = 600


def full_size_run(folder: Path, codec: str) -> RunDir:
    """Returns a run of the smallest model whose fragments are as large as those of a 1 B model.

    It waits for more peers than come, so the host takes deltas and merges none.
    """
    model = nn.Linear(WIDTH, MIN_FRAGMENTS * MAX_ELEMENTS // WIDTH, bias=False)
    settings = {"codec": {"name": codec}, "rounds": {"lease_s": TRIAL_S}}
    Swarm.create(folder / "run", model, mode="async", peers=NUM_VOLUNTEERS + 1, settings=settings)
    return RunDir(folder / "run")


def packets_of(run: RunDir, num_fragments: int) -> dict[FragmentId, bytes]:
    manifest = run.manifest()
    values_N = 1e-3 * torch.randn(MAX_ELEMENTS)
    return {
        fragment.id: encode_packet(fragment, values_N, manifest.codec_of(fragment.module))
        for fragment in run.layout(manifest).fragments[:num_fragments]
    }


async def upload(host: Hosted, guest: Guest, packets: dict[FragmentId, bytes], number: int) -> None:
    """Delivers a delta. The host raises unless it has taken each packet."""
    delta_id = DeltaId("p", number, term_id=host.state.term.id)
    headers = [DeltaHeader(name, delta_id, (1,), len(packet)) for name, packet in packets.items()]
    await guest.client.upload(PutDeltas(tuple(headers)), chunks_of(*packets.values()))


def has_stream(host: Hosted, guest: Guest) -> bool:
    return host.running.service.coordinator.membership.has_stream(guest.key.peer_id)


@pytest.mark.slow
def test_twenty_volunteers_join_connect_and_upload_at_once(tmp_path: Path) -> None:
    run = full_size_run(tmp_path, "int8")
    packets = packets_of(run, num_fragments=2)

    async def scenario() -> None:
        async with hosted(run, with_storage_peer=True) as host:
            invite = host.invite(uses=NUM_VOLUNTEERS)
            names = [f"volunteer{number}" for number in range(NUM_VOLUNTEERS)]
            guests = await asyncio.gather(*(host.enter(invite, name) for name in names))
            await asyncio.gather(*(upload(host, guest, packets, 1) for guest in guests))
            assert all(has_stream(host, guest) for guest in guests)

    run_scenario(scenario())


@pytest.mark.slow
@pytest.mark.timeout(TRIAL_S)
@pytest.mark.parametrize("num_packets", [4, pytest.param(MAX_FRAGMENTS, marks=pytest.mark.trial)])
def test_the_host_takes_the_largest_packets_one_after_the_other(
    num_packets: int, tmp_path: Path
) -> None:
    """The model has only some of the fragments of a 1 B model, so they are sent repeatedly."""
    run = full_size_run(tmp_path, "fp32")
    packets = packets_of(run, num_packets)

    async def scenario() -> None:
        async with hosted(run, with_storage_peer=True) as host:
            guest = await host.enter(host.invite(), "anna")
            for number in range(num_packets // len(packets)):
                await upload(host, guest, packets, number + 1)
            assert has_stream(host, guest)

    asyncio.run(scenario())


@pytest.mark.trial
@pytest.mark.timeout(TRIAL_S)
def test_one_call_carries_a_whole_delta_of_a_1_b_model() -> None:
    packet = bytes(MAX_ELEMENTS)  # about its size in int8
    fragments = [FragmentId(f"dense/{number}") for number in range(MAX_FRAGMENTS)]
    headers = tuple(DeltaHeader(name, DeltaId("p", 1), (1,), len(packet)) for name in fragments)

    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            await client.upload(PutDeltas(headers), chunks_of(*[packet] * MAX_FRAGMENTS))
            assert host.host_peer.packets == [packet] * MAX_FRAGMENTS

    asyncio.run(scenario())
