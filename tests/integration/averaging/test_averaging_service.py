"""The service with its log in SQLite, on virtual time: full disks, restarts and older copies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.mailbox import Mailbox
from decentra.averaging.restart_gate import MAX_REQUESTS
from decentra.averaging.service import Service
from decentra.config import AdmissionSpec, Manifest, ModelSpec
from decentra.errors import IntegrityError, LogBehind, Refused, Unreachable
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.protocol import log
from decentra.protocol.messages import (
    Hello,
    IncludedDelta,
    Role,
    Stamp,
    UpdateRejected,
    UpdateReport,
)
from decentra.storage.log_store import LogStore
from tests.recorder import Recorder
from tests.sim.clock import run

DENSE = FragmentId("dense/0")
FRAGMENTS = (DENSE, FragmentId("router/0"), FragmentId("expert.0/0"))
MANIFEST = Manifest(
    name="test",
    admission=AdmissionSpec(mode="open"),
    model=ModelSpec(num_experts=1),
    genesis=dict.fromkeys(FRAGMENTS, Digest("0" * 64)),
)
KEY = Keypair.from_seed(bytes(32))
ANNA = PeerId("anna")
BEN = PeerId("ben")
CROWD = [PeerId(f"peer-{number}") for number in range(40)]  # their admissions need new pages


async def run_inline(function: Callable[..., Any], *args: Any) -> Any:
    return function(*args)


@asynccontextmanager
async def serving(
    folder: Path, *, num_kept: int | None = None, events: Recorder | None = None
) -> AsyncIterator[Service]:
    """Runs a service. With `num_kept`, its log is cut to that length, like an older copy."""
    store = LogStore(folder / "log.db")
    if num_kept is not None:
        store.append((), first=num_kept + 1)
    if events is None:
        events = Recorder()
    service = Service(MANIFEST, store, events, run_inline, KEY, wall_clock=lambda: 0.0, process="s")
    service.recover(asyncio.get_running_loop().time())
    pump = asyncio.create_task(service.run())
    try:
        yield service
    finally:
        pump.cancel()
        (outcome,) = await asyncio.gather(pump, return_exceptions=True)
        store.close()
    assert isinstance(outcome, asyncio.CancelledError), outcome


def set_disk_full(service: Service, is_full: bool) -> None:
    """With a full disk, SQLite gets no more pages than it has."""
    max_pages = 1 if is_full else 1_000_000
    service.store._db.execute(f"PRAGMA max_page_count = {max_pages}")


def raise_disk_full(*_args: Any, **_kwargs: Any) -> None:
    raise OSError(28, "no space left")


def stored_entries(service: Service, after: int = 0) -> list[bytes]:
    return service.store.read(after, 99)


async def join(service: Service, peer: PeerId) -> None:
    await service.join(peer, Role.TRAINER, "p", name=peer, token=None, max_uses=1)


def hello_of(peer: PeerId, position: int = 1) -> Hello:
    return Hello(peer, "p", Role.TRAINER, peer, position=position, has_weights=True)


async def attend(service: Service, peer: PeerId, position: int = 1) -> Mailbox:
    return await service.attend(hello_of(peer, position))


async def next_message(mailbox: Mailbox) -> Any:
    """Returns the first of the messages that wait, and drops the others."""
    messages = await mailbox.get()
    return messages[0]


def report(num_commits: int, serial: int) -> UpdateReport:
    """Returns Anna's update of the weights that the dense module has after `num_commits`."""
    return UpdateReport(
        DENSE,
        start=Digest(f"{num_commits:064}"),
        update=Digest("b" * 64),
        num_bytes=10,
        weights=Digest(f"{num_commits + 1:064}"),
        included=(IncludedDelta(ANNA, Stamp("p", serial, service_process="s"), num_tokens=64),),
        tokens=(64,),
    )


async def commit(service: Service, numbers: Iterable[int]) -> None:
    for number in numbers:
        service.deliver(ANNA, report(number, serial=number + 1))
        _, summary = await service.status()
        assert summary.num_commits == number + 1


async def earlier_run(folder: Path, num_commits: int) -> list[bytes]:
    """Runs a service for some commits, stops it, and returns its signed entries."""
    async with serving(folder) as service:
        await join(service, ANNA)
        await attend(service, ANNA)
        await commit(service, range(num_commits))
        return stored_entries(service)


# ---------------------------------------------------------------- a full disk


def test_a_full_disk_delays_answers_and_loses_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        events = Recorder()
        async with serving(tmp_path, events=events) as service:
            await join(service, ANNA)
            mailbox = await attend(service, ANNA)
            await mailbox.get()
            num_before = service.coordinator.number

            set_disk_full(service, True)
            joining = asyncio.gather(*(join(service, peer) for peer in CROWD))
            await asyncio.sleep(60)
            assert len(events.named("disk-full")) > 3
            assert not joining.done()
            assert len(stored_entries(service)) == num_before
            assert service.coordinator.number >= num_before + len(CROWD)

            set_disk_full(service, False)
            await joining
            delayed = log.SignedEntries(tuple(stored_entries(service, after=num_before)))
            assert await next_message(mailbox) == delayed, "no peer got them earlier"
        async with serving(tmp_path) as service:
            assert all(service.coordinator.find_peer(peer) for peer in (ANNA, *CROWD))

    run(scenario())


def test_with_a_full_disk_readers_get_the_stored_state_and_cancelled_orders_are_dropped(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await attend(service, ANNA)
            _, before = await service.status()

            set_disk_full(service, True)
            joining = asyncio.gather(*(join(service, peer) for peer in CROWD))
            # The update gets into the same batch as the admissions, which does not fit.
            asyncio.get_running_loop().call_soon(service.deliver, ANNA, report(0, serial=1))
            await asyncio.sleep(1)
            _, summary = await asyncio.wait_for(service.status(), 0.1)
            assert summary.fragment_states == before.fragment_states
            assert "disk" in summary.reason
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(service.command("stop", "enough"), 5)

            set_disk_full(service, False)
            await joining
            swarm, summary = await service.status()
            assert not swarm.is_stopping
            assert summary.num_commits == 1

    run(scenario())


# ---------------------------------------------------------------- connecting and restarting


def test_a_peer_is_loaded_from_its_row_when_the_log_begins_with_a_checkpoint(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await attend(service, ANNA)
            await commit(service, range(2))
            invites = [f"{number:016x}" for number in range(1100)]
            await asyncio.gather(*(service.command("revoke", invite) for invite in invites))
            newest_checkpoint, _ = service.store.newest()
            assert newest_checkpoint > 900
        async with serving(tmp_path) as service:
            assert not service.coordinator.peers
            mailbox = await attend(service, ANNA)
            head = await next_message(mailbox)
            assert head.merged_deltas == (log.MergedDelta(DENSE, "p", 2),)

            repeated = report(2, serial=2)
            service.deliver(ANNA, repeated)
            reason = "some of its deltas do not count any more"
            assert await next_message(mailbox) == UpdateRejected(DENSE, reason, repeated.included)

    run(scenario())


def test_a_peer_gets_the_head_when_the_host_lacks_its_next_entries(tmp_path: Path) -> None:
    """The host's log has such a gap after it was restored from a peer's later checkpoint."""

    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            await join(service, BEN)
            entries = stored_entries(service)
            hello = replace(hello_of(ANNA), entry_hash=digest_of(log.without_signature(entries[0])))
            missed = await next_message(await service.attend(hello))
            assert missed.entries[:2] == tuple(entries[1:3])

            with service.store._db as database:
                database.execute("DELETE FROM line WHERE number = 2")
            assert isinstance(await next_message(await service.attend(hello)), log.Head)

    run(scenario())


def test_a_peer_that_is_revoked_while_it_connects_gets_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as service:
            await join(service, ANNA)
            attending = attend(service, ANNA)
            mailbox, _ = await asyncio.gather(attending, service.command("revoke", ANNA))
            assert await mailbox.get() == []
            assert "revoked" in mailbox.reason

    run(scenario())


def test_a_restarted_service_answers_readers_at_once_and_orders_in_time(tmp_path: Path) -> None:
    """`pull` and `stop` must not run into their deadlines while the service waits for its peers."""

    async def scenario() -> None:
        await earlier_run(tmp_path, num_commits=1)
        async with serving(tmp_path) as service:
            await asyncio.wait_for(service.join(BEN, Role.OBSERVER, "p", "pull", None, 1), 0.1)
            with pytest.raises(Unreachable, match="loads its weights"):
                await service.command("rollback", "1")
            await asyncio.wait_for(service.command("stop", "enough"), rpc.WRITE_S)
        async with serving(tmp_path) as service:
            _, summary = await service.status()
            assert summary.reason == "the run is over"

    run(scenario())


# ---------------------------------------------------------------- an older copy of the log


def test_entries_that_do_not_follow_leave_an_older_copy_as_it_is(tmp_path: Path) -> None:
    """A peer may send damaged entries, or leave some out. The next peer's entries still fit."""

    async def scenario() -> None:
        entries = await earlier_run(tmp_path, num_commits=4)
        first, second, third = entries[-3:]
        async with serving(tmp_path, num_kept=len(entries) - 3) as service:
            with pytest.raises(IntegrityError):
                await service.restore([first, second[:-1] + b"?"])
            with pytest.raises(IntegrityError):
                await service.restore([first, third])
            assert await service.restore([first, second, third]) == len(entries)

            await attend(service, ANNA, position=len(entries))
            await commit(service, [4])
            with pytest.raises(Refused, match="its own log"):
                await service.restore([first, second, third])
        async with serving(tmp_path) as service:
            assert service.coordinator.fragment_states[DENSE].num_updates == 5

    run(scenario())


@pytest.mark.parametrize("num_kept", [2, 4], ids=["before the first commit", "after it"])
def test_a_service_with_an_older_copy_waits_for_its_peers(num_kept: int, tmp_path: Path) -> None:
    async def scenario() -> None:
        entries = await earlier_run(tmp_path, num_commits=4)
        async with serving(tmp_path, num_kept=num_kept) as service:
            await asyncio.sleep(5)
            with pytest.raises(LogBehind) as caught:
                await attend(service, ANNA, position=len(entries))
            assert caught.value.number == num_kept

    run(scenario())


@pytest.mark.parametrize("late_s", [0, 100])
def test_a_service_with_an_older_copy_and_a_full_disk_waits_for_space(
    late_s: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it went on from the older copy, all later commits would be lost."""

    async def scenario() -> None:
        entries = await earlier_run(tmp_path, num_commits=4)
        async with serving(tmp_path, num_kept=2) as service:
            await asyncio.sleep(late_s)
            with monkeypatch.context() as patch:
                patch.setattr(service.store, "append", raise_disk_full)
                for _ in range(3):
                    await asyncio.sleep(7)
                    with pytest.raises(Unreachable, match="free some space"):
                        await service.restore(entries)
            joining = asyncio.create_task(join(service, BEN))
            await asyncio.sleep(7)
            assert await service.restore(entries) == len(entries)
            await joining

    run(scenario())


def test_a_peer_that_cannot_hand_over_its_later_entries_goes_on_without_them(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        entries = await earlier_run(tmp_path, num_commits=4)
        async with serving(tmp_path, num_kept=4) as service:
            await asyncio.sleep(3600)
            for _ in range(MAX_REQUESTS):
                with pytest.raises(LogBehind):
                    await attend(service, ANNA, position=len(entries))
            mailbox = await attend(service, ANNA, position=len(entries))
            assert isinstance(await next_message(mailbox), log.Head)

            # The peer may now consider a delta void that the lost entries merge.
            with pytest.raises(Refused, match="its own log"):
                await service.restore(entries)

    run(scenario())
