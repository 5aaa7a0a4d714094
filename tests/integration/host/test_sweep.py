"""The sweep of old blobs spares the weights that a restarted peer has not loaded yet."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from decentra.host.app import open_storage_peer
from decentra.ids import digest_of
from decentra.peer import app
from decentra.runs.peer_state import BLOBS_DIR
from decentra.runtime.event_loop import run_in_background
from tests.support.hosting import hosted, new_run, run_scenario, until
from tests.support.recorder import Recorder


def test_the_sweep_waits_until_the_weights_are_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = new_run(tmp_path)

    async def scenario() -> None:
        async with hosted(run, with_storage_peer=True):
            pass
        weights = list((run.host / BLOBS_DIR).iterdir())
        assert weights
        unused = run.host / BLOBS_DIR / digest_of(b"unused")
        unused.write_bytes(b"unused")
        for path in (*weights, unused):
            os.utime(path, (0, 0))

        monkeypatch.setattr(app, "SWEEP_EVERY_S", 0)
        async with hosted(run) as host:
            peer = await open_storage_peer(
                host.stack, host.running, run, "127.0.0.1", 0, Recorder()
            )
            for _ in range(10):  # the worker keeps the order, so a sweep that was due has run
                await peer.ports.compute(int)
            assert all(path.exists() for path in weights)

            run_in_background(host.stack, peer.run())
            await until(lambda: not unused.exists())
            assert all(path.exists() for path in weights)

    run_scenario(scenario())
