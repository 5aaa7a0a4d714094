"""A real host keeps the weights of an overfitting run, and `pull` gives the best of them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from decentra.compression.packet import decode_packet, encode_packet
from decentra.ids import digest_of
from decentra.monitoring.evaluation_log import read_evaluations
from decentra.peer.final_model import keep_best_weights
from decentra.protocol import log
from decentra.protocol.messages import Counters, Heartbeat
from decentra.runs import export
from decentra.storage.files import Folder
from decentra.storage.fragment_store import digest_of_weights
from decentra.storage.kept_weights import read_kept_rounds
from tests.adversarial.hosting import Guest, Hosted, hosted, run_scenario, until
from tests.unit.pretrained import pretrained
from tests.unit.runs.without_host import finetuning_run

pytestmark = pytest.mark.timeout(300)

LOSSES = {1: 4.0, 2: 3.0, 3: 2.6, 4: 2.4, 5: 2.2, 6: 2.0, 7: 2.2, 8: 2.6, 9: 3.0}  # by round
BEST_ROUND = 6
LAST_ROUND = 9


async def commit_round(host: Hosted, guests: list[Guest], number: int) -> dict[str, str]:
    """Writes a commit as if the guests had trained, and returns the digests of the new weights."""
    storage_peer = host.storage_peer
    assert storage_peer is not None
    senders = tuple(log.CommittedDelta(guest.key.peer_id, "p", number, 1) for guest in guests)
    indices = tuple(range(len(senders)))
    updates = []
    for store in storage_peer.replica.weights.values():
        packet = encode_packet(store.fragment, torch.full_like(store.values_N, 0.01), "int8")
        storage_peer.ports.blobs.put(digest_of(packet), packet)
        after_N = store.values_N + decode_packet(packet, store.fragment).dense()
        weights = digest_of_weights(after_N)
        fragment = store.fragment.id
        updates.append(log.Update(fragment, digest_of(packet), len(packet), weights, indices, (1,)))

    service = host.running.service
    await service._submit(lambda _: service.coordinator._write(log.Commit(senders, tuple(updates))))
    await until(lambda: number in [kept.round for kept in service.kept_rounds().rounds])
    return {update.fragment: update.weights for update in updates}


async def report_loss(host: Hosted, guest: Guest, number: int) -> None:
    counters = Counters(
        held_out_loss=LOSSES[number], held_out_round=number, initial_held_out_loss=5.0
    )
    service = host.running.service
    service.deliver(guest.key.peer_id, Heartbeat(0, counters))
    await until(lambda: service.coordinator.peers[guest.key.peer_id].counters == counters)
    host.running.evaluations.sample()


def test_pull_gives_the_best_weights_with_and_without_the_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    run = finetuning_run(tmp_path, pretrained(tmp_path / "base"))
    weights = {}

    async def assert_pulls(
        source: Any, expected_round: int, *, has_losses: bool = True, **options: Any
    ) -> dict[str, Any]:
        pulled = await export.pull(source, tmp_path / "model", **options)
        assert pulled["round"] == expected_round
        assert pulled["weights"] == weights[expected_round]
        assert pulled["kept_rounds"] == list(LOSSES)
        if has_losses:
            card = (tmp_path / "model" / "README.md").read_text()
            assert f"| anna | 5.000 | {LOSSES[expected_round]:.3f} | {expected_round} |" in card
        return pulled

    async def scenario() -> None:
        async with hosted(run, with_storage_peer=True) as host:
            guests = [await host.enter(host.invite(), name) for name in ("anna", "ben")]
            for number in LOSSES:
                weights[number] = await commit_round(host, guests, number)
                for guest in guests:
                    await report_loss(host, guest, number)
            pulled = await assert_pulls(host.invite(), BEST_ROUND)
            assert "round 6 has the best weights" in pulled["choice"]
            await assert_pulls(host.invite(), LAST_ROUND, is_last=True)
            await assert_pulls(host.invite(), 3, at_round=3)
            pulled = await assert_pulls(host.invite(), LAST_ROUND, at_round=50)
            assert "round 50 is not kept" in pulled["choice"]

            await keep_best_weights(host.invite(), tmp_path / "peer")
            copied = read_kept_rounds(Folder(tmp_path / "peer"))
            assert [kept.round for kept in copied.rounds] == [BEST_ROUND]
            assert copied.best == host.running.service.kept_rounds().best
            assert read_evaluations(Folder(tmp_path / "peer")) == host.running.evaluations.read()

        await assert_pulls(run.root, BEST_ROUND)
        await assert_pulls(run.root, LAST_ROUND, is_last=True)

        async with hosted(run, with_storage_peer=True) as host:
            await assert_pulls(host.invite(), BEST_ROUND)
            for name in ("anna", "ben"):
                await host.order("revoke", name)
            await assert_pulls(host.invite(), LAST_ROUND, has_losses=False)

    run_scenario(scenario())
