"""The service and its log in SQLite, on virtual time: full disks, older copies, logs of older
versions, and what waits for a peer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.service import NUM_ASKS, Mailbox, Service
from decentra.config import AdmissionSpec, Manifest, ModelSpec
from decentra.errors import IntegrityError, LogBehind, Refused, Unreachable
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.protocol import log
from decentra.protocol.messages import (
    Hello,
    IncludedDelta,
    PeerView,
    Plan,
    Role,
    Stamp,
    SwarmView,
    UpdateRejected,
    UpdateReport,
)
from decentra.storage.log_store import LogStore
from tests.recorder import Recorder
from tests.sim.clock import run

DENSE, ROUTER, EXPERT = map(FragmentId, ("dense/0", "router/0", "expert.0/0"))
MANIFEST = Manifest(
    name="test",
    admission=AdmissionSpec(mode="open"),
    model=ModelSpec(num_experts=1),
    genesis=dict.fromkeys((DENSE, ROUTER, EXPERT), Digest("0" * 64)),
)
RUN, KEY = MANIFEST.run_id(), Keypair.from_seed(bytes(32))
ANNA, BEN = PeerId("anna"), PeerId("ben")


@asynccontextmanager
async def serving(
    folder: Path, *, num_kept: int | None = None
) -> AsyncIterator[tuple[Service, LogStore, Recorder]]:
    """``num_kept``: lines of the log that are left, as in an older copy."""
    journal, events = LogStore(folder / "log.db"), Recorder()
    if num_kept is not None:
        journal.append((), first=num_kept + 1)

    async def compute(job: Callable[..., Any], *args: Any) -> Any:
        return job(*args)

    service = Service(MANIFEST, journal, events, compute, KEY, lambda: 0.0, process="s")
    service.recover(asyncio.get_running_loop().time())
    pump = asyncio.create_task(service.run())
    try:
        yield service, journal, events
    finally:
        pump.cancel()
        (ended,) = await asyncio.gather(pump, return_exceptions=True)
        journal.close()
    assert isinstance(ended, asyncio.CancelledError), ended


async def join(service: Service, peer: PeerId) -> None:
    await service.join(peer, Role.TRAINER, "p", peer, None, 1)


async def attend(service: Service, peer: PeerId, position: int = 1) -> Mailbox:
    return await service.attend(
        Hello(peer, "p", Role.TRAINER, peer, position=position, has_weights=True)
    )


def report(number: int, peer: PeerId, serial: int) -> UpdateReport:
    """Moves the dense module from the weights after ``number`` merges to the next ones."""
    included = (IncludedDelta(peer, Stamp("p", serial, service="s"), 64),)
    return UpdateReport(
        DENSE,
        Digest(f"{number:064}"),
        Digest("b" * 64),
        10,
        Digest(f"{number + 1:064}"),
        included,
        (64,),
    )


async def merge(service: Service, numbers: Iterable[int], peer: PeerId = ANNA) -> None:
    for number in numbers:
        service.deliver(peer, report(number, peer, number + 1))
        assert (await service.status())[1].num_commits == number + 1


# ---------------------------------------------------------------- the log


def test_a_full_disk_delays_answers_and_loses_nothing(tmp_path: Path) -> None:
    async def story() -> None:
        peers = [PeerId(f"peer-{number}") for number in range(40)]
        async with serving(tmp_path) as (service, journal, events):
            await join(service, ANNA)
            mailbox = await attend(service, ANNA)
            await mailbox.get()
            before = service.coordinator.number
            journal._db.execute("PRAGMA max_page_count = 1")  # no page more than there are
            joining = asyncio.gather(*(join(service, peer) for peer in peers))
            await asyncio.sleep(60)
            assert len(events.named("disk-full")) > 3
            assert not joining.done()
            assert len(journal.read(0, 99)) == before <= service.coordinator.number - len(peers)
            journal._db.execute("PRAGMA max_page_count = 1000000")
            await joining
            (lines, *_) = await mailbox.get()
            assert lines == log.SignedEntries(tuple(journal.read(before, 99))), (
                "no peer heard of them before"
            )
        async with serving(tmp_path) as (service, _, _):
            assert all(map(service.coordinator.known, (ANNA, *peers)))

    run(story())


def test_a_peer_is_known_from_its_row_when_the_log_begins_with_a_checkpoint(
    tmp_path: Path,
) -> None:
    async def story() -> None:
        async with serving(tmp_path) as (service, journal, _):
            await join(service, ANNA)
            await attend(service, ANNA)
            await merge(service, range(2))
            await asyncio.gather(
                *(service.command("revoke", f"{number:016x}") for number in range(1100))
            )
            assert journal.newest()[0] > 900
        async with serving(tmp_path) as (service, _, _):
            assert not service.coordinator.peers
            mailbox = await attend(service, ANNA)
            head, *_ = await mailbox.get()
            assert head.taken == (log.MergedDelta(DENSE, "p", 2),)
            service.deliver(ANNA, report(2, ANNA, 2))
            assert (await mailbox.get())[0] == UpdateRejected(
                DENSE, "some of its deltas do not count any more", report(2, ANNA, 2).included
            )

    run(story())


def test_a_peer_hears_where_the_log_is_when_the_host_lacks_its_next_entries(
    tmp_path: Path,
) -> None:
    """As after a peer's copy that goes on from a later checkpoint."""

    async def story() -> None:
        async with serving(tmp_path) as (service, journal, _):
            await join(service, ANNA)
            await join(service, BEN)
            lines = journal.read(0, 99)
            hello = Hello(
                ANNA,
                "p",
                Role.TRAINER,
                ANNA,
                position=1,
                line=digest_of(log.line_of(lines[0])),
                has_weights=True,
            )
            assert (await (await service.attend(hello)).get())[0].lines[:2] == tuple(lines[1:3])
            with journal._db:
                journal._db.execute("DELETE FROM line WHERE number = 2")
            assert isinstance((await (await service.attend(hello)).get())[0], log.Head)

    run(story())


async def lines_with(folder: Path, num_merges: int) -> list[bytes]:
    """Of a service that ran here and has stopped."""
    async with serving(folder) as (service, journal, _):
        await join(service, ANNA)
        await attend(service, ANNA)
        await merge(service, range(num_merges))
        return journal.read(0, 99)


def test_lines_that_do_not_follow_leave_an_older_copy_as_it_is(tmp_path: Path) -> None:
    """A peer may send damaged ones, or leave some out. The next peer's lines still fit."""

    async def story() -> None:
        lines = await lines_with(tmp_path, num_merges=4)
        async with serving(tmp_path, num_kept=len(lines) - 3) as (service, _, _):
            for wrong in (lines[-2][:-1] + b"?", lines[-1]):
                with pytest.raises(IntegrityError):
                    await service.restore([lines[-3], wrong])
            assert await service.restore(lines[-3:]) == len(lines)
            await attend(service, ANNA, len(lines))
            await merge(service, [4])
            with pytest.raises(Refused, match="its own log"):
                await service.restore(lines[-3:])
        async with serving(tmp_path) as (service, _, _):
            assert service.coordinator.fragment_states[DENSE].num_updates == 5

    run(story())


@pytest.mark.parametrize("num_kept", [2, 4])
def test_a_service_with_an_older_copy_waits_for_its_peers(num_kept: int, tmp_path: Path) -> None:
    """Also where the copy is from before the first merge."""

    async def story() -> None:
        lines = await lines_with(tmp_path, num_merges=4)
        async with serving(tmp_path, num_kept=num_kept) as (service, _, _):
            await asyncio.sleep(5)
            with pytest.raises(LogBehind) as caught:
                await attend(service, ANNA, len(lines))
            assert caught.value.number == num_kept

    run(story())


@pytest.mark.parametrize("late_s", [0, 100])
def test_a_service_with_an_older_copy_and_a_full_disk_waits_for_room(
    late_s: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It went on from the older copy, and what was merged since was lost."""

    async def story() -> None:
        lines = await lines_with(tmp_path, num_merges=4)
        async with serving(tmp_path, num_kept=2) as (service, journal, _):
            await asyncio.sleep(late_s)
            with monkeypatch.context() as patch:
                patch.setattr(journal, "append", full_disk)
                for _ in range(3):
                    await asyncio.sleep(7)
                    with pytest.raises(Unreachable, match="free some space"):
                        await service.restore(lines)
            joining = asyncio.create_task(join(service, BEN))
            await asyncio.sleep(7)
            assert await service.restore(lines) == len(lines)
            await joining

    run(story())


def test_a_peer_that_cannot_give_its_later_entries_is_let_in_without_them(tmp_path: Path) -> None:
    async def story() -> None:
        lines = await lines_with(tmp_path, num_merges=4)
        async with serving(tmp_path, num_kept=4) as (service, _, _):
            await asyncio.sleep(3600)
            for _ in range(NUM_ASKS):
                with pytest.raises(LogBehind):
                    await attend(service, ANNA, len(lines))
            assert isinstance((await (await attend(service, ANNA, len(lines))).get())[0], log.Head)
            # it may have taken a delta for void that these entries merge
            with pytest.raises(Refused, match="its own log"):
                await service.restore(lines)

    run(story())


def test_a_restarted_service_answers_readers_at_once_and_orders_in_time(tmp_path: Path) -> None:
    """While it waited for its peers, ``pull`` and ``stop`` ran into their deadline."""

    async def story() -> None:
        await lines_with(tmp_path, num_merges=1)
        async with serving(tmp_path) as (service, _, _):
            await asyncio.wait_for(service.join(BEN, Role.OBSERVER, "p", "pull", None, 1), 0.1)
            with pytest.raises(Unreachable, match="loads its weights"):
                await service.command("return", "1")
            await asyncio.wait_for(service.command("stop", "enough"), rpc.WRITE_S)
        async with serving(tmp_path) as (service, _, _):
            assert (await service.status())[1].reason == "the run is over"

    run(story())


def test_with_a_full_disk_readers_get_the_state_on_disk_and_orders_that_were_given_up_are_dropped(
    tmp_path: Path,
) -> None:
    async def story() -> None:
        async with serving(tmp_path) as (service, journal, _):
            await join(service, ANNA)
            await attend(service, ANNA)
            _, before = await service.status()
            journal._db.execute("PRAGMA max_page_count = 1")
            joining = asyncio.gather(
                *(join(service, PeerId(f"peer-{number}")) for number in range(40))
            )
            # in one batch with them, which does not fit
            asyncio.get_running_loop().call_soon(service.deliver, ANNA, report(0, ANNA, 1))
            await asyncio.sleep(1)
            _, counts = await asyncio.wait_for(service.status(), 0.1)
            assert counts.fragment_states == before.fragment_states
            assert "disk" in counts.reason
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(service.command("stop", "enough"), 5)
            journal._db.execute("PRAGMA max_page_count = 1000000")
            await joining
            swarm, counts = await service.status()
            assert (swarm.is_stopping, counts.num_commits) == (False, 1)

    run(story())


def test_a_peer_that_is_revoked_while_it_connects_hears_nothing(tmp_path: Path) -> None:
    async def story() -> None:
        async with serving(tmp_path) as (service, _, _):
            await join(service, ANNA)
            mailbox, _ = await asyncio.gather(
                attend(service, ANNA), service.command("revoke", ANNA)
            )
            assert await mailbox.get() == []
            assert "revoked" in mailbox.reason

    run(story())


def full_disk(*_args: Any, **_named: Any) -> None:
    raise OSError(28, "no space left")


# ---------------------------------------------------------------- what waits for a peer

news = st.sampled_from(["nothing", "gone", 1, 2])  # of a peer; numbers: its position


@st.composite
def views(draw: st.DrawFn) -> SwarmView:
    """Those that changed and those that left, or all."""
    is_change, said = draw(st.integers(0, 4)) > 0, {ANNA: draw(news), BEN: draw(news)}
    peers = tuple(
        PeerView(peer, "", Role.TRAINER, True, position=one)
        for peer, one in said.items()
        if isinstance(one, int)
    )
    gone = tuple(peer for peer, one in said.items() if is_change and one == "gone")
    return SwarmView(peers, gone, is_change, reason=str(draw(news)))


def seen(*changes: SwarmView) -> tuple[dict[PeerId, PeerView], str]:
    """The peers as one that reads these views has them, see ``peer.session``."""
    peers: dict[PeerId, PeerView] = {}
    for one in changes:
        peers = (peers if one.is_change else {}) | {member.peer: member for member in one.peers}
        peers = {peer: member for peer, member in peers.items() if peer not in one.gone}
    return peers, changes[-1].reason


@given(views(), st.lists(views(), min_size=1, max_size=4))
@settings(max_examples=300)
def test_views_that_wait_become_one_and_say_the_same(
    before: SwarmView, waiting: list[SwarmView]
) -> None:
    mailbox = Mailbox(ANNA, "p")
    for one in waiting:
        mailbox.put(one)
    (newest,) = run(mailbox.get())
    assert seen(before, newest) == seen(before, *waiting)


def test_a_reducer_gets_an_answer_for_each_of_many_fragments() -> None:
    """After a start of the service all its updates are refused at once. It never merged those
    fragments again whose answers were dropped.
    """
    mailbox, answers = (
        Mailbox(ANNA, "p"),
        [UpdateRejected(FragmentId(f"dense/{number}"), "stale") for number in range(300)],
    )
    for one in answers:
        mailbox.put(one)
    assert run(mailbox.get()) == answers


def test_a_peer_gets_all_entries_and_the_newest_plan() -> None:
    async def story() -> None:
        mailbox, head = Mailbox(ANNA, "p"), log.Head(1, Digest("d"), ())
        for number in (1, 2):
            mailbox.tell(*([head] if number == 1 else []), b"%d" % number)
            mailbox.put(Plan(str(number)))
            mailbox.put(UpdateRejected(DENSE, str(number)))
        assert await mailbox.get() == [
            head,
            log.SignedEntries((b"1", b"2")),
            UpdateRejected(DENSE, "2"),
            Plan("2"),
        ]
        mailbox.tell(*[b"line"] * 1000)
        assert (await mailbox.get(), mailbox.is_closed, mailbox.reason) == ([], True, ""), (
            "it reads too slowly, and comes again"
        )

    run(story())
