"""What an old run and a busy one cost: nothing grows with the merges behind a run, nor with the
peers that ever came.

    python -m tests.bench.ages --json [--merges 100000] [--peers 10000]

start_s          seconds from the start of ``decentra host`` until its service answers, for a run with ``num_merges`` behind it; ``new_start_s``: for a new one
extra_mb         memory of that process above that of a new run's, which no file backs
bytes_per_change what each present peer gets when another one comes or leaves, 200 being there, until ``peers_ever`` have come
lost             peers that were refused, or whose stream the service gave up
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decentra.auth.keys import load_or_create_key
from decentra.averaging.frames import frames
from decentra.averaging.mailbox import Mailbox
from decentra.averaging.service import Service
from decentra.config import Manifest
from decentra.errors import Refused
from decentra.ids import Digest, PeerId, digest_of, experts_of, module_of_fragment
from decentra.protocol.admission import Applicant
from decentra.protocol.messages import (
    Counters,
    Heartbeat,
    Hello,
    IncludedDelta,
    Role,
    Stamp,
    UpdateReport,
    WitnessReport,
)
from decentra.runs.create_pretraining import create
from decentra.storage.log_store import LogStore
from tests.bench.measure import arguments, machine, show
from tests.bench.round import DEADLINE_S, Log
from tests.sim.clock import run as run_on_virtual_time

BATCH = 2000  # merges written together
PRESENT, TOGETHER = 200, 20  # peers; of these many come and leave in one moment


def service_of(manifest: Manifest, folder: Path) -> Service:
    """With the log and the key of a run's folder."""

    async def compute(job: Any, *args: Any) -> Any:
        return job(*args)

    class Nothing:
        def emit(self, event: str, **fields: Any) -> None:
            pass

    return Service(
        manifest,
        LogStore(folder / "log.db"),
        Nothing(),
        compute,
        load_or_create_key(folder / "service.key"),
        time.time,
    )


def age(manifest: Manifest, folder: Path, num_merges: int) -> None:
    """Write so many merges of two peers into a run's log, as its service would."""
    service = service_of(manifest, folder)
    service.recover(0.0)
    one, effects, peers = (
        service.coordinator,
        list[Any](),
        [PeerId("anna"), PeerId("ben"), PeerId("storage")],
    )
    for peer in peers:
        role = Role.STORAGE if peer == "storage" else Role.TRAINER
        effects += one.admit(Applicant(peer, role, "p", peer, "0" * 16, 9), 0.0)
        effects += one.handle(peer, Hello(peer, "p", role, peer, position=1, has_weights=True), 0.0)
    effects += one.commit(0.0)
    for number in range(1, num_merges + 1):
        for task in one.plan.tasks:
            start, digest = (
                one.fragment_states[task.fragment].weights,
                Digest(digest_of(f"{number} {task.fragment}".encode())),
            )
            included = tuple(
                IncludedDelta(peer, Stamp("p", number, service=service.process), 4096)
                for peer in peers[:2]
            )
            tokens = (8192,) * max(1, len(experts_of(module_of_fragment(task.fragment))))
            one.handle(
                task.reducer,
                UpdateReport(task.fragment, start, digest, 10_000, digest, included, tokens),
                0.0,
            )
            one.handle(
                task.witness, WitnessReport(task.fragment, start, digest, digest, 10_000), 0.0
            )
        effects += one.commit(0.0)
        if number % BATCH == 0 or number == num_merges:
            service.signed_log.write(service.signed_log.sign(effects))
            effects = []
    service.journal.close()


def started(run: Path) -> tuple[float, int]:
    """Seconds until a host's service listens, and the memory of its process then, bytes."""
    command = [
        sys.executable,
        "-m",
        "decentra.cli.main",
        "host",
        str(run),
        "--address",
        "127.0.0.1",
        "--listen",
        "127.0.0.1",
    ]
    command += ["--bootstrap-port", "0", "--service-port", "0", "--log-json", "--verbose"]
    with open(run / "log", "w") as log:
        began = time.monotonic()
        process = subprocess.Popen(
            command,
            stdout=subprocess.DEVNULL,
            stderr=log,
            env={**os.environ, "PYTHONUNBUFFERED": "1"},
        )
    try:
        while not Log(run / "log", "service-listening").read():
            if process.poll() is not None or time.monotonic() > began + DEADLINE_S:
                raise SystemExit((run / "log").read_text()[-2000:])
            time.sleep(0.01)
        status = Path(f"/proc/{process.pid}/status").read_text()
        return time.monotonic() - began, int(status.split("RssAnon:")[1].split()[0]) << 10
    finally:
        process.terminate()
        process.wait()


async def busy(manifest: Manifest, folder: Path, num_peers: int) -> dict[str, Any]:
    """Peers come and leave, a few at a time."""
    service, loop = service_of(manifest, folder), asyncio.get_running_loop()
    service.recover(loop.time())
    pump = asyncio.create_task(service.run())
    here, num_bytes, num_changes, num_lost = list[Mailbox](), 0, 0, 0

    async def read() -> int:
        """What all present peers get."""
        found, sizes = 0, dict[tuple[Any, ...], int]()
        for mailbox in here:
            if mailbox._wake.is_set():
                messages = await mailbox.get()
                if (key := tuple(messages)) not in sizes:  # most of them get the same ones
                    sizes[key] = sum(map(len, frames(messages)))
                found += sizes[key]
        return found

    for first in range(0, num_peers, TOGETHER):
        came = []
        for number in range(first, first + TOGETHER):
            peer, process = PeerId(f"peer-{number:05}-{'x' * 34}"), f"{number:016x}"
            try:
                await service.join(peer, Role.TRAINER, process, f"peer {number}", "0" * 16, 1 << 30)
                hello = Hello(
                    peer,
                    process,
                    Role.TRAINER,
                    f"peer {number}",
                    (f"/ip4/10.0.0.1/tcp/{number}",),
                    has_weights=True,
                    position=1,
                )
                came.append(await service.attend(hello))
            except Refused:
                num_lost += 1
        left, here = (
            here[: max(0, len(here) + len(came) - PRESENT)],
            here[max(0, len(here) + len(came) - PRESENT) :],
        )
        for mailbox in left:
            service.detach(mailbox)
        for mailbox in here:
            service.deliver(
                mailbox.peer, Heartbeat(service.coordinator.number, Counters(first, first))
            )
        await service.status()
        if len(here) + len(came) == PRESENT:
            num_bytes, num_changes = (
                num_bytes + await read(),
                num_changes + (len(came) + len(left)) * len(here),
            )
        else:
            await read()
        num_lost += sum(mailbox.is_closed for mailbox in here)
        here += came
        for mailbox in came:
            await mailbox.get()
    pump.cancel()
    return {
        "peers_ever": num_peers,
        "bytes_per_change": round(num_bytes / max(1, num_changes)),
        "lost": num_lost,
    }


def main(argv: Sequence[str] | None = None) -> int:
    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--merges", type=int, default=100_000)
        parser.add_argument("--peers", type=int, default=10_000)

    args = arguments((__doc__ or "").splitlines()[0], argv, extra)
    if args.quick:
        args.merges, args.peers = 3000, 600
    with tempfile.TemporaryDirectory(prefix="decentra-ages-") as root:
        settings = [
            "name=ages",
            "data.bytes_per_domain=60000",
            "data.held_out_bytes=2048",
            "admission.max_peers=4096",
            "model.config.num_hidden_layers=1",
        ]
        new, manifest = create(Path(root) / "new", None, settings)
        started(new.root)  # it makes keys, and Python's files are in memory from then on
        new_s, new_bytes = started(new.root)
        old, manifest = create(Path(root) / "old", None, settings)
        started(old.root)
        print(f"a log of {args.merges} merges ...", file=sys.stderr, flush=True)
        age(manifest, old.host, args.merges)
        old_s, old_bytes = started(old.root)
        print(f"{args.peers} peers ...", file=sys.stderr, flush=True)
        crowd, manifest = create(Path(root) / "crowd", None, settings)
        crowd.host.mkdir(exist_ok=True)
        found = run_on_virtual_time(busy(manifest, crowd.host, args.peers))
    show(
        {
            "num_merges": args.merges,
            "start_s": round(old_s, 2),
            "new_start_s": round(new_s, 2),
            "extra_mb": round((old_bytes - new_bytes) / 1e6, 1),
            **found,
            "machine": machine(),
        },
        args.json,
    )
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
