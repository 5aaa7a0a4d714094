"""Shows that a host's costs grow neither with a run's past rounds nor with its past peers.

    python -m tests.bench.ages --json [--merges 100000] [--peers 10000]

Figures:
    start_s           The time until the service of `decentra host` listens, for a run that has
                      `num_merges` rounds in its log.
    new_start_s       The same for a new run.
    extra_mb          The old host's memory above the new host's, without pages that a file backs.
    bytes_per_change  What each of 200 present peers receives when another one joins or leaves,
                      until `peers_ever` have joined, all with one invite.
    lost              The peers that the service refused, or whose stream it closed.
"""

import asyncio
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decentra.averaging.frames import pack_frames
from decentra.averaging.mailbox import Mailbox
from decentra.averaging.service import Service
from decentra.config.resolve import resolve
from decentra.errors import HostBusy, Refused
from decentra.host.service import service_identity
from decentra.ids import PeerId, compute_digest
from decentra.protocol import log
from decentra.protocol.auth.signed_log import sign_entries
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.effects import Effect, Write
from decentra.protocol.messages import (
    Counters,
    DeltaId,
    Heartbeat,
    Hello,
    IncludedDelta,
    Role,
    Term,
    UpdateReport,
)
from decentra.protocol.validation import num_parts
from decentra.runs.run_dir import LOG_FILE, RunDir
from decentra.runtime.system import DiscardedEvents
from decentra.storage.files import BlobStore
from decentra.storage.log_store import LogStore
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.sim.clock import run as run_on_virtual_time
from tests.support.command_line import CLI, loopback_options
from tests.support.event_log import EventLog
from tests.support.process_usage import anonymous_bytes
from tests.support.runs import ENDLESS, scratch_run

SETTINGS = (
    "name=ages",
    ENDLESS,
    "admission.max_peers=4096",
    "model.config.num_hidden_layers=1",
    "placement.experts_per_peer=4",
)
TRAINERS = (PeerId("anna"), PeerId("ben"))
HOST = PeerId("storage")
PROCESS = "p"
RIGHTS = log.Rights(invite="0" * 16)
DELTA_TOKENS = 4096
UPDATE_BYTES = 10_000
ROUNDS_PER_WRITE = 2000
NUM_PRESENT = 200
PEERS_PER_WAVE = 20  # they join, and later leave, at the same moment
START_DEADLINE_S = 900.0


@dataclass(frozen=True)
class Startup:
    duration_s: float
    memory_bytes: int


async def run_inline(job: Callable[..., Any], *args: Any) -> Any:
    return job(*args)


def open_service(run: RunDir) -> Service:
    """Returns the service of a run's host, without a server and a storage peer."""
    run.host.mkdir(exist_ok=True)
    identity = service_identity(run, run.manifest())
    service = Service(
        rules=resolve(run.manifest()),
        trust=identity.chain,
        certificate=identity.signed_certificate,
        key=identity.service_key,
        store=LogStore(run.host / LOG_FILE),
        blobs=BlobStore(run.initial_checkpoint),
        events=DiscardedEvents(),
        compute=run_inline,
        wall_clock=time.time,
        host=HOST,
        host_peer=asyncio.get_running_loop().create_future(),
    )
    service.recover(asyncio.get_running_loop().time())
    return service


def measure_startup(run: RunDir) -> Startup:
    """Starts a host, and measures it at the moment when its service listens."""
    command = [*CLI, "host", str(run.root), *loopback_options(), "--log-json", "--verbose"]
    env = os.environ | {"PYTHONUNBUFFERED": "1"}
    log_path = run.root / "host.log"
    listening = EventLog(log_path, "service-listening")
    with log_path.open("w") as log_file:
        start_s = time.monotonic()
        host = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log_file, env=env)
    try:
        while not listening.read():
            if host.poll() is not None or time.monotonic() - start_s > START_DEADLINE_S:
                raise SystemExit(log_path.read_text()[-2000:])
            time.sleep(0.01)
        return Startup(time.monotonic() - start_s, anonymous_bytes(host.pid))
    finally:
        host.terminate()
        host.wait()


async def write_history(run: RunDir, num_rounds: int) -> None:
    """Writes rounds of two trainers into a run's log, as its service would, but in large writes."""
    service = open_service(run)
    coordinator = service.coordinator
    signed_log = service.signed_log
    unwritten: list[bytes] = []

    def sign(effects: Sequence[Effect]) -> None:
        entries = [effect.entry for effect in effects if isinstance(effect, Write)]
        signed = sign_entries(service.key, service.trust.run_id, signed_log.position, entries)
        signed_log.extend(signed)
        unwritten.extend(signed)

    certified = service.trust.check_certificate(service.certificate).host
    term = Term(*certified, start=signed_log.state.term.start + 1, id="ages")
    sign(coordinator.begin_term(term, service.certificate, HOST, 0.0))
    coordinator.handle(HOST, Hello(HOST, PROCESS, Role.STORAGE, HOST, has_weights=True), 0.0)
    for peer in TRAINERS:
        sign(coordinator.admit(Applicant(peer, Role.TRAINER, PROCESS, peer, RIGHTS), 0.0))
        hello = Hello(peer, PROCESS, Role.TRAINER, peer, has_weights=True)
        sign(coordinator.handle(peer, hello, 0.0))

    for round_number in range(1, num_rounds + 1):
        report_updates(coordinator, round_number)
        sign(coordinator.commit(0.0))
        if signed_log.is_snapshot_due:
            sign(coordinator.take_snapshot(0.0))
        if round_number % ROUNDS_PER_WRITE == 0 or round_number == num_rounds:
            service.store.append(unwritten)
            unwritten.clear()
    service.store.close()
    assert signed_log.state.num_rounds == num_rounds, "the service has refused some updates"


def report_updates(coordinator: Coordinator, round_number: int) -> None:
    """Plays the host's peer, which reduces every fragment, for one round."""
    delta_id = DeltaId(PROCESS, round_number, term_id=coordinator.state.term.id)
    included = tuple(IncludedDelta(peer, delta_id, DELTA_TOKENS) for peer in TRAINERS)
    for fragment, state in coordinator.state.fragment_states.items():
        digest = compute_digest(f"{round_number} {fragment}".encode())
        report = UpdateReport(
            fragment=fragment,
            start=state.entry,
            reducer=HOST,
            update=digest,
            num_bytes=UPDATE_BYTES,
            included=included,
            tokens=(len(TRAINERS) * DELTA_TOKENS,) * num_parts(fragment),
            weights=digest,
        )
        coordinator.handle(HOST, report, 0.0)


async def join_wave(service: Service, first_index: int) -> list[Mailbox]:
    """Lets a wave of peers join, and returns the mailboxes of those that are admitted."""
    mailboxes = []
    for index in range(first_index, first_index + PEERS_PER_WAVE):
        peer = PeerId(f"peer-{index:05}-{'x' * 34}")  # as long as a real id
        process = f"{index:016x}"
        name = f"peer {index}"
        addresses = (f"/ip4/10.0.0.1/tcp/{index}",)
        hello = Hello(peer, process, Role.TRAINER, name, addresses, has_weights=True)
        try:
            await service.join(Applicant(peer, Role.TRAINER, process, name, RIGHTS))
            mailboxes.append(await service.connect(hello))
        except Refused, HostBusy:
            continue
    return mailboxes


async def drain(mailboxes: Sequence[Mailbox]) -> int:
    """Empties the mailboxes, and returns the size of their messages on the wire."""
    total_bytes = 0
    cached_bytes: dict[tuple[Any, ...], int] = {}  # most peers receive the same messages
    for mailbox in mailboxes:
        if not mailbox._wake.is_set():
            continue
        messages = await mailbox.get()
        key = tuple(messages)
        if key not in cached_bytes:
            cached_bytes[key] = sum(map(len, pack_frames(messages)))
        total_bytes += cached_bytes[key]
    return total_bytes


async def measure_churn(run: RunDir, num_peers: int) -> dict[str, Any]:
    """Lets peers join in waves. Once the run is full, the oldest ones leave to make room."""
    service = open_service(run)
    service_task = asyncio.create_task(service.run())
    present: list[Mailbox] = []
    received_bytes = 0
    num_notifications = 0  # one for each change and each peer that sees it
    num_lost = 0
    for first_index in range(0, num_peers, PEERS_PER_WAVE):
        newcomers = await join_wave(service, first_index)
        num_lost += PEERS_PER_WAVE - len(newcomers)
        num_leaving = max(0, len(present) + len(newcomers) - NUM_PRESENT)
        for mailbox in present[:num_leaving]:
            service.detach(mailbox)
        del present[:num_leaving]
        for mailbox in present:
            heartbeat = Heartbeat(
                service.coordinator.state.number, Counters(first_index, first_index)
            )
            await service.deliver(mailbox, [heartbeat])
        await service.submit_command(
            log.Advertised(())
        )  # changes nothing, and waits for all of the above

        wave_bytes = await drain(present)
        if len(present) + len(newcomers) == NUM_PRESENT:
            received_bytes += wave_bytes
            num_notifications += (len(newcomers) + num_leaving) * len(present)
        num_lost += sum(mailbox.is_closed for mailbox in present)
        present += newcomers
        for mailbox in newcomers:
            await mailbox.get()
    service_task.cancel()
    return {
        "peers_ever": num_peers,
        "bytes_per_change": round(received_bytes / max(1, num_notifications)),
        "lost": num_lost,
    }


def create_warm_run(folder: Path) -> RunDir:
    """Creates a run and starts its host once, which makes its keys and fills the page cache."""
    run, _ = scratch_run(folder, SETTINGS)
    measure_startup(run)
    return run


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--merges", type=int, default=100_000, help="the number of past rounds")
    parser.add_argument("--peers", type=int, default=10_000)
    args = parser.parse_args()

    num_rounds = 3000 if args.quick else args.merges
    num_peers = 600 if args.quick else args.peers
    with tempfile.TemporaryDirectory(prefix="decentra-ages-") as root:
        new_startup = measure_startup(create_warm_run(Path(root) / "new"))

        old_run = create_warm_run(Path(root) / "old")
        report_progress(f"writing a log of {num_rounds} rounds ...")
        asyncio.run(write_history(old_run, num_rounds))
        old_startup = measure_startup(old_run)

        report_progress(f"{num_peers} peers join and leave ...")
        busy_run, _ = scratch_run(Path(root) / "busy", SETTINGS)
        churn = run_on_virtual_time(measure_churn(busy_run, num_peers))

    result = {
        "num_merges": num_rounds,
        "start_s": round(old_startup.duration_s, 2),
        "new_start_s": round(new_startup.duration_s, 2),
        "extra_mb": round((old_startup.memory_bytes - new_startup.memory_bytes) / 1e6, 1),
        **churn,
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
