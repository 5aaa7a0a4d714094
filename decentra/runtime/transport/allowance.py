"""Rate limits for invites, on time in the event loop or on bytes of the log."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar
from weakref import WeakValueDictionary

from decentra.ids import Party, PeerId

T = TypeVar("T")

PAYMENT_INTERVAL_S = 0.05  # debts are paid no more often, since that takes a pass over all of them

# Shares of one second of the event loop.
INVITE_TIME_S = 0.25
HOLDER_TIME_S = 0.1
FREE_TIME_S = 0.5  # the holders of an invite may owe this much without a wait
# Each byte that a party sends or gets costs this much outside the handlers, in TLS and in copies.
BYTE_S = 8e-9
# A chunk of a packet or a blob earns more than it costs. So a fast link is not slowed down, and a
# flood of tiny chunks is. That holds for two copies of the model, and again after each counted
# delta. Further chunks earn time only up to the rate below.
EARNED_BYTE_S = 2 * BYTE_S
NUM_FREE_COPIES = 2
EARNING_BYTES_PER_S = 5e6


@dataclass
class Allowance:
    """Lets each invite use something at a rate, which its holders share equally. No clock.

    A holder uses first, and is then in debt. It has to wait while it owes more than `free_debt`.

    Attributes:
        invite_rate: All holders of one invite together pay off this much in a second.
        holder_rate: The most that one of them does.
        free_debt: A holder may owe this much without a wait.
        invite_free_debt: The same for all holders of one invite, in equal parts.
    """

    invite_rate: float
    holder_rate: float
    free_debt: float
    invite_free_debt: float = math.inf
    _debts: dict[str, dict[str, float]] = field(default_factory=dict)  # by invite and holder
    _paid_at_s: float = 0.0

    def charge(self, party: Party, amount: float, now_s: float) -> None:
        """Adds to a party's debt. A negative amount lowers it, down to zero."""
        self._pay(now_s)
        debts = self._debts.setdefault(party.invite, {})
        debts[party.holder] = max(0.0, debts.get(party.holder, 0.0) + amount)

    def clear(self, holder: str) -> None:
        """Forgets a holder's debt."""
        for debts in self._debts.values():
            if holder in debts:
                debts[holder] = 0.0

    def wait_s(self, party: Party, now_s: float) -> float:
        """Returns how long a party has to wait; 0 if it may go on."""
        self._pay(now_s)
        debts = self._debts.get(party.invite, {})
        free_debt = min(self.free_debt, self.invite_free_debt / max(1, len(debts)))
        excess = debts.get(party.holder, 0.0) - free_debt
        return excess / self._rate_of_each(debts) if excess > 0 else 0.0

    def debt_of(self, invite: str, now_s: float) -> float:
        """Returns what all holders of an invite owe."""
        self._pay(now_s)
        return sum(self._debts.get(invite, {}).values())

    def _rate_of_each(self, debts: dict[str, float]) -> float:
        return min(self.holder_rate, self.invite_rate / len(debts))

    def _pay(self, now_s: float) -> None:
        elapsed_s = now_s - self._paid_at_s
        if elapsed_s < PAYMENT_INTERVAL_S:
            return
        self._paid_at_s = now_s
        for invite, debts in list(self._debts.items()):
            payment = elapsed_s * self._rate_of_each(debts)
            remaining = {holder: debt - payment for holder, debt in debts.items() if debt > payment}
            if remaining:
                self._debts[invite] = remaining
            else:
                del self._debts[invite]


class LoopTime:
    """Charges each party for the CPU time that its requests take in the event loop.

    Args:
        model_bytes: The size of one copy of the model.
        cpu_s: Returns the CPU time of this thread.
    """

    def __init__(self, model_bytes: int, cpu_s: Callable[[], float] = time.thread_time) -> None:
        self._cpu_s = cpu_s
        self._allowance = Allowance(INVITE_TIME_S, HOLDER_TIME_S, FREE_TIME_S, FREE_TIME_S)
        free_bytes = NUM_FREE_COPIES * model_bytes
        self._bytes = Allowance(EARNING_BYTES_PER_S, EARNING_BYTES_PER_S, free_bytes)
        self._queues = WeakValueDictionary[tuple[str, str], asyncio.Lock]()

    async def run(self, party: Party, coroutine: Coroutine[Any, Any, T]) -> T:
        """Awaits a coroutine, and charges the party for each stretch in which it runs."""
        return await _Timed(coroutine, self._cpu_s, lambda spent_s: self.charge(party, spent_s))

    def charge(self, party: Party, spent_s: float) -> None:
        """Charges a party for time that was spent on its behalf."""
        self._allowance.charge(party, spent_s, _now_s())

    def credit(self, party: Party, num_bytes: int) -> None:
        """Notes a chunk of a packet or a blob."""
        if not self._bytes.wait_s(party, _now_s()):
            self._bytes.charge(party, num_bytes, _now_s())
            self.charge(party, -EARNED_BYTE_S * num_bytes)

    def note_counted_delta(self, peer: PeerId) -> None:
        """Lets a peer transfer the model at any speed again."""
        self._bytes.clear(peer)

    def wait_s(self, party: Party) -> float:
        """Returns how long a party has to wait; 0 if it may go on."""
        return self._allowance.wait_s(party, _now_s())

    async def wait(self, party: Party) -> None:
        """Waits until a party may go on. Its calls pass one by one, so each pays before the next.

        Call it where the party holds no lock.
        """
        async with self._queues.setdefault((party.invite, party.holder), asyncio.Lock()):
            while wait_s := self.wait_s(party):  # noqa: ASYNC110 - only time ends it
                await asyncio.sleep(max(wait_s, PAYMENT_INTERVAL_S))


@dataclass(frozen=True)
class _Timed(Generic[T]):
    """Drives a coroutine as `await` does, and reports the time between any two of its waits."""

    coroutine: Coroutine[Any, Any, T]
    cpu_s: Callable[[], float]
    report: Callable[[float], None]

    def __await__(self) -> Generator[Any, Any, T]:
        resume: Callable[[Any], Any] = self.coroutine.send
        value: Any = None
        while True:
            began_s = self.cpu_s()
            try:
                awaited = resume(value)
            except StopIteration as stop:
                result: T = stop.value
                return result
            finally:
                self.report(self.cpu_s() - began_s)
            try:
                value = yield awaited
                resume = self.coroutine.send
            except GeneratorExit:
                self.coroutine.close()
                raise
            except BaseException as error:  # such as a cancellation, which is the coroutine's
                value = error
                resume = self.coroutine.throw


def _now_s() -> float:
    return asyncio.get_running_loop().time()
