"""The service with its log in SQLite, on virtual time: full disks, restarts and older copies."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from decentra.averaging.mailbox import Mailbox
from decentra.averaging.rollbacks import RollbackCommand
from decentra.averaging.service import Service
from decentra.config import AdmissionSpec, Manifest, ModelSpec
from decentra.config.resolve import resolve
from decentra.errors import (
    IntegrityError,
    LogBehind,
    Revoked,
    StillStarting,
    Superseded,
    Unreachable,
)
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import timing
from decentra.protocol.auth.credentials import Certificate, TrustChain, sign_statement
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.log_encoding import SignedEntries
from decentra.protocol.messages import (
    DeltaId,
    Hello,
    IncludedDelta,
    LogPosition,
    Role,
    UpdateReport,
)
from decentra.runs.access import retry
from decentra.storage.files import BlobStore
from decentra.storage.log_store import LogStore
from tests.sim.clock import run
from tests.support.local_service import RUN_KEY, SERVICE_KEY, run_inline
from tests.support.recorder import Recorder

DENSE = FragmentId("dense/0")
FRAGMENTS = (DENSE, FragmentId("router/0"), FragmentId("expert.0/0"))
MANIFEST = Manifest(
    name="test",
    admission=AdmissionSpec(mode="open"),
    model=ModelSpec(num_experts=1),
    initial_checkpoint=dict.fromkeys(FRAGMENTS, Digest("0" * 64)),
)
# The admissions of the crowd need new pages.
HOST, ANNA, BEN, *CROWD = [Keypair.from_seed(bytes([number]) * 32).peer_id for number in range(43)]
NO_LOG = LogPosition()


def new_trust() -> TrustChain:
    return TrustChain(MANIFEST.run_id(), RUN_KEY.public)


@asynccontextmanager
async def serving(
    folder: Path, *, num_kept: int | None = None, generation: int = 0
) -> AsyncIterator[Service]:
    """Runs a service. With `num_kept`, its log is cut to that length, like an older copy.

    Raises:
        Superseded: The service has stopped during the block.
    """
    store = LogStore(folder / "log.db")
    if num_kept is not None:
        store.append((), first=num_kept + 1)
    loop = asyncio.get_running_loop()
    certificate = Certificate(SERVICE_KEY.public, bytes(32), generation)
    service = Service(
        rules=resolve(MANIFEST),
        trust=new_trust(),
        certificate=sign_statement(RUN_KEY, MANIFEST.run_id(), certificate),
        key=SERVICE_KEY,
        store=store,
        blobs=BlobStore(folder / "blobs"),
        events=Recorder(),
        compute=run_inline,
        wall_clock=loop.time,
        host=HOST,
        host_peer=loop.create_future(),
    )
    with closing(store):
        service.recover(loop.time())
        pump = asyncio.create_task(service.run())
        try:
            await asyncio.sleep(0)
            yield service
        finally:
            pump.cancel()
            with suppress(asyncio.CancelledError):
                await pump


def set_disk_full(service: Service, is_full: bool) -> None:
    """With a full disk, SQLite gets no more pages than it has."""
    max_pages = 1 if is_full else 1_000_000
    service.store._db.execute(f"PRAGMA max_page_count = {max_pages}")


def raise_disk_full(*_args: Any, **_kwargs: Any) -> None:
    raise OSError(28, "no space left")


def stored_entries(service: Service, after: int = 0) -> list[bytes]:
    return service.store.read(after, 99)


def position_after(entries: Sequence[bytes]) -> LogPosition:
    signed_log = SignedLog(resolve(MANIFEST), new_trust())
    signed_log.extend(entries)
    return signed_log.position


async def join(service: Service, peer: PeerId, role: Role = Role.TRAINER) -> None:
    await service.join(Applicant(peer, role, "p", name=peer[-8:]))


async def connect(
    service: Service, peer: PeerId, position: LogPosition = NO_LOG, **changes: Any
) -> Mailbox:
    """Opens a stream. Like a peer, it tries again while the service waits for others."""
    role = Role.STORAGE if peer == HOST else Role.TRAINER
    hello = replace(Hello(peer, "p", role, "", position=position, has_weights=True), **changes)
    while True:
        with suppress(StillStarting):
            return await service.connect(hello)


async def connect_both(service: Service, position: LogPosition = NO_LOG) -> Mailbox:
    """Connects the host's peer and Anna, and returns her mailbox."""
    _, mailbox = await asyncio.gather(connect(service, HOST), connect(service, ANNA, position))
    return mailbox


async def next_message(mailbox: Mailbox) -> Any:
    """Returns the first of the messages that wait, and drops the others."""
    messages = await mailbox.get()
    return messages[0]


def report(service: Service, sequence_number: int) -> UpdateReport:
    """Returns an update of the dense module's newest weights, with one delta of Anna."""
    state = service.signed_log.state
    return UpdateReport(
        DENSE,
        start=state.fragment_states[DENSE].entry,
        reducer=HOST,
        update=Digest("b" * 64),
        num_bytes=10,
        included=(
            IncludedDelta(
                ANNA, DeltaId("p", sequence_number, term_id=state.term.id), num_tokens=64
            ),
        ),
        tokens=(64,),
        weights=Digest(f"{sequence_number:064}"),
    )


async def deliver(service: Service, peer: PeerId, update: UpdateReport) -> None:
    await service.deliver(Mailbox(peer, "p", ()), [update])


async def num_commits_after(service: Service, update: UpdateReport) -> int:
    await deliver(service, HOST, update)
    await asyncio.sleep(timing.TICK_S)
    return service.signed_log.state.num_commits


async def commit(service: Service, sequence_numbers: Iterable[int]) -> None:
    for sequence_number in sequence_numbers:
        assert await num_commits_after(service, report(service, sequence_number)) == sequence_number


async def earlier_run(folder: Path, num_commits: int) -> list[bytes]:
    """Runs a service for some commits, stops it, and returns its signed entries."""
    async with serving(folder) as service:
        await join(service, ANNA)
        await connect_both(service)
        await commit(service, range(1, num_commits + 1))
        return stored_entries(service)


# ---------------------------------------------------------------- a full disk


def test_a_full_disk_delays_answers_and_loses_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            mailbox = await connect(service, ANNA)
            await mailbox.get()
            num_before = service.signed_log.position.number

            set_disk_full(service, True)
            joining = asyncio.gather(*(join(service, peer) for peer in CROWD))
            await asyncio.sleep(timing.WRITE_S / 2)  # later, callers are told to try again
            assert len(service.events.named("disk-full")) > 3
            assert not joining.done()
            assert len(stored_entries(service)) == num_before
            assert service.coordinator.state.number >= num_before + len(CROWD)

            set_disk_full(service, False)
            await joining
            delayed = SignedEntries(tuple(stored_entries(service, after=num_before)))
            assert await next_message(mailbox) == delayed, "no peer got them earlier"
        async with serving(tmp_path) as service:
            assert service.signed_log.state.members.keys() == {HOST, ANNA, *CROWD}

    run(scenario())


def test_with_a_full_disk_readers_get_the_stored_state_and_cancelled_orders_are_dropped(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await connect_both(service)
            before = service.signed_log.tail

            set_disk_full(service, True)
            joining = asyncio.gather(*(join(service, peer) for peer in CROWD))
            # The update gets into the same batch as the admissions, which does not fit.
            await asyncio.create_task(deliver(service, HOST, report(service, 1)))
            await asyncio.sleep(1)
            _, diagnostics = service.status()
            assert service.signed_log.tail == before
            assert "disk" in diagnostics.reason
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(service.command("stop", "enough"), 5)

            set_disk_full(service, False)
            await joining
            await asyncio.sleep(1)
            assert not service.signed_log.state.is_stopping
            assert service.signed_log.state.num_commits == 1

    run(scenario())


# ---------------------------------------------------------------- connecting and restarting


def test_a_delta_counts_once_across_a_snapshot_and_a_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await connect_both(service)
            await commit(service, (1, 2))
            await service.command("revoke", BEN)
            assert len(service.signed_log.tail) == 1, "a snapshot follows each revocation"
        async with serving(tmp_path) as service:
            await connect_both(service)
            assert await num_commits_after(service, report(service, sequence_number=2)) == 2
            await commit(service, [3])

    run(scenario())


def test_only_the_host_reports_updates(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await connect_both(service)
            await deliver(service, ANNA, report(service, sequence_number=1))
            assert await num_commits_after(service, replace(report(service, 1), reducer=ANNA)) == 0
            await commit(service, [1])

    run(scenario())


def test_a_peer_gets_the_snapshot_when_the_host_lacks_its_next_entries(tmp_path: Path) -> None:
    """The host's log has such a gap after it has taken a later snapshot from a peer."""

    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await service.command("revoke", BEN)
            entries = stored_entries(service)
            first = position_after(entries[:1])
            missed = await next_message(await connect(service, ANNA, first))
            assert missed.entries[:3] == tuple(entries[1:4])
            with service.store._db as database:
                database.execute("DELETE FROM line WHERE number = 2")
        async with serving(tmp_path) as service:
            missed = await next_message(await connect_both(service, first))
            assert missed.entries == service.signed_log.tail

    run(scenario())


def test_a_peer_that_is_revoked_while_it_connects_gets_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            with pytest.raises(Revoked):
                await asyncio.gather(connect(service, ANNA), service.command("revoke", ANNA))

    run(scenario())


def test_a_restarted_service_answers_readers_at_once_and_orders_in_time(tmp_path: Path) -> None:
    """`pull` and `stop` must not run into their deadlines while the service waits for its peers."""

    async def scenario() -> None:
        await earlier_run(tmp_path, num_commits=1)
        async with serving(tmp_path) as service:
            await asyncio.wait_for(join(service, BEN, Role.OBSERVER), 0.1)
            stopping = service.command("stop", "enough")
            await asyncio.gather(stopping, connect(service, HOST))
            with pytest.raises(Unreachable, match="loading its weights"):
                await service.command("rollback", str(RollbackCommand(1)))
        async with serving(tmp_path) as service:
            assert service.signed_log.state.stop_reason == "enough"

    run(scenario())


def test_a_term_begins_only_when_the_host_has_loaded_its_weights(tmp_path: Path) -> None:
    async def scenario() -> None:
        await earlier_run(tmp_path, num_commits=1)
        async with serving(tmp_path) as service:
            joining = asyncio.create_task(retry(lambda: join(service, BEN), 10.0, Recorder()))
            await asyncio.sleep(3600)
            assert not joining.done(), "a host that says why it is busy is not silent"
            await connect(service, HOST)
            await joining

    run(scenario())


# ---------------------------------------------------------------- an older copy of the log


def test_entries_that_do_not_follow_leave_an_older_copy_as_it_is(tmp_path: Path) -> None:
    """A peer may send damaged entries, or leave some out. The next peer's entries still fit."""

    async def scenario() -> None:
        entries = await earlier_run(tmp_path, num_commits=4)
        *older, first, second, third = entries
        async with serving(tmp_path, num_kept=len(older)) as service:
            for rest in ([first, bytes(1) + second[1:-1] + b" }"], [first, third]):
                with pytest.raises(IntegrityError):
                    await service.receive_log(older + rest)
                assert stored_entries(service) == older
            await service.receive_log(entries)
            assert stored_entries(service) == entries

            await connect_both(service, position_after(entries))
            await commit(service, [5])
            await service.receive_log(entries)
        async with serving(tmp_path) as service:
            assert service.signed_log.state.fragment_states[DENSE].num_updates == 5

    run(scenario())


@pytest.mark.parametrize("num_kept", [2, 4], ids=["before the first commit", "after it"])
def test_a_service_with_an_older_copy_waits_for_its_peers(num_kept: int, tmp_path: Path) -> None:
    async def scenario() -> None:
        entries = await earlier_run(tmp_path, num_commits=4)
        async with serving(tmp_path, num_kept=num_kept) as service:
            host_connects = asyncio.create_task(connect(service, HOST))
            await asyncio.sleep(5)
            with pytest.raises(LogBehind):
                await connect(service, ANNA, position_after(entries))
            await host_connects

    run(scenario())


def test_a_service_with_an_older_copy_and_a_full_disk_waits_for_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it went on from the older copy, all later commits would be lost."""

    async def scenario() -> None:
        entries = await earlier_run(tmp_path, num_commits=4)
        async with serving(tmp_path, num_kept=4) as service:
            host_connects = asyncio.create_task(connect(service, HOST))
            with monkeypatch.context() as patch:
                patch.setattr(service.store, "append", raise_disk_full)
                for _ in range(5):
                    await asyncio.sleep(7)
                    with pytest.raises(Unreachable, match="free some space"):
                        await service.receive_log(entries)
            await asyncio.sleep(7)
            await service.receive_log(entries)
            await host_connects
            assert service.signed_log.state.num_commits == 4

    run(scenario())


def test_a_late_peer_takes_the_new_term_and_its_revocations_hold(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await join(service, BEN)
            await connect_both(service)
            await commit(service, (1, 2))
            await service.command("revoke", BEN)
            entries = stored_entries(service)
        async with serving(tmp_path, num_kept=3) as service:
            await connect(service, HOST)
            await asyncio.sleep(3600)
            position = position_after(entries)
            with pytest.raises(LogBehind):
                await connect(service, ANNA, position, revoked=(BEN,))
            await service.receive_log(entries)

            mailbox = await connect(service, ANNA, position, revoked=(BEN,))
            missed = await next_message(mailbox)
            assert position_after(missed.entries) > position
            assert service.signed_log.state.num_commits == 0
            with pytest.raises(Revoked):
                await connect(service, BEN)

    run(scenario())


@pytest.mark.parametrize("is_starting", [True, False])
def test_a_host_that_was_replaced_stops_for_good(is_starting: bool, tmp_path: Path) -> None:
    old_folder = tmp_path / "old"
    old_folder.mkdir()

    async def show_to_old_host(entries: list[bytes]) -> None:
        async with serving(old_folder) as service:
            if not is_starting:
                await connect_both(service)
            with pytest.raises(LogBehind):
                await connect(service, ANNA, position_after(entries))
            await service.receive_log(entries)
            await asyncio.sleep(2 * timing.RETRY_S)

    async def scenario() -> None:
        await earlier_run(old_folder, num_commits=1)
        async with serving(tmp_path, generation=1) as service:
            await join(service, ANNA)
            entries = stored_entries(service)
        with pytest.raises(Superseded, match="was replaced"):
            await show_to_old_host(entries)
        with pytest.raises(Superseded, match="was replaced"):
            async with serving(old_folder):
                pass

    run(scenario())
