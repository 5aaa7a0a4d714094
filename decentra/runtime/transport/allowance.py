"""Shares a rate fairly among holders: time in the event loop, or bytes of the log."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Coroutine, Generator
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

PAYMENT_INTERVAL_S = 0.05  # debts are paid no more often, since that takes a pass over all of them
FREE_TIME_S = 1.0  # all callers together may owe this much of the event loop without a wait
# Each byte that a party sends or gets costs this much outside the handlers, in TLS and in copies.
BYTE_S = 2e-9


def fair_share(amount: float, demands: Collection[float]) -> float:
    """Returns the most that one demand gets of an amount, by max-min fairness.

    What a small demand leaves goes to the larger ones. One further share is held back, so a single
    demand gets at most half, and many together get nearly all.
    """
    num_shares = len(demands) + 1
    for demand in sorted(demands):
        if demand * num_shares > amount:
            break
        amount -= demand
        num_shares -= 1
    return amount / num_shares


@dataclass
class Allowance:
    """Lets holders use something first, and then pay it off at a rate that they share. No clock.

    A holder has to wait while it owes more than either limit allows.

    Attributes:
        rate: Is paid in a second. Each debtor gets its `fair_share` of that.
        free_debt: One holder may owe this much.
        total_free_debt: Each may owe its `fair_share` of this.
    """

    rate: float
    free_debt: float = math.inf
    total_free_debt: float = math.inf
    _debts: dict[str, float] = field(default_factory=dict)
    _max_debt: float = math.inf
    _paid_at_s: float = -math.inf

    def charge(self, holder: str, amount: float, now_s: float) -> None:
        """Adds to a holder's debt."""
        self._debts[holder] = self.debt_of(holder, now_s) + amount

    def clear(self, holder: str) -> None:
        """Forgets a holder's debt."""
        self._debts.pop(holder, None)

    def must_wait(self, holder: str, now_s: float) -> bool:
        """Returns whether a holder owes too much. For how long depends on what others use."""
        debt = self.debt_of(holder, now_s)
        return debt > self._max_debt

    def debt_of(self, holder: str, now_s: float) -> float:
        """Returns what a holder owes."""
        self._pay(now_s)
        return self._debts.get(holder, 0.0)

    def total_debt(self, now_s: float) -> float:
        """Returns what all holders owe."""
        self._pay(now_s)
        return sum(self._debts.values())

    def _pay(self, now_s: float) -> None:
        if now_s < self._paid_at_s + PAYMENT_INTERVAL_S:
            return
        payment = fair_share(self.rate * (now_s - self._paid_at_s), self._debts.values())
        self._paid_at_s = now_s
        debts = self._debts.items()
        self._debts = {holder: debt - payment for holder, debt in debts if debt > payment}
        self._max_debt = min(self.free_debt, fair_share(self.total_free_debt, self._debts.values()))


class LoopTime:
    """Shares the event loop among callers. The share that is held back is for the own work.

    Args:
        cpu_s: Returns the CPU time of this thread.
    """

    def __init__(self, cpu_s: Callable[[], float] = time.thread_time) -> None:
        self._cpu_s = cpu_s
        self._allowance = Allowance(rate=1.0, total_free_debt=FREE_TIME_S)
        self._queues = WeakValueDictionary[str, asyncio.Lock]()
        self._clock_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    async def run(self, coroutine: Coroutine[Any, Any, T], charge: Callable[[float], None]) -> T:
        """Awaits a coroutine, and calls `charge` with the seconds of each stretch that it runs."""
        return await _Timed(coroutine, self._cpu_s, charge)

    def charge(self, holder: str, spent_s: float) -> None:
        """Charges a holder for time that was spent on its behalf."""
        self._allowance.charge(holder, spent_s, self._clock_s)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(PAYMENT_INTERVAL_S, self._tick)

    def must_wait(self, holder: str) -> bool:
        """Returns whether a holder has had more than its share."""
        return self._allowance.must_wait(holder, self._clock_s)

    async def wait(self, holder: str) -> None:
        """Waits until a holder may go on. Its calls pass one by one, so each pays before the next.

        Call it where the holder has no lock that others need.
        """
        async with self._queues.setdefault(holder, asyncio.Lock()):
            while self.must_wait(holder):  # noqa: ASYNC110 - only time ends it
                await asyncio.sleep(PAYMENT_INTERVAL_S)

    def _tick(self) -> None:
        """Pays for one interval, however late it comes.

        If a stall paid debts, many callers could cause one after the other, each within its share.
        """
        self._clock_s += PAYMENT_INTERVAL_S
        self._timer = None
        if self._allowance.total_debt(self._clock_s):
            self._timer = asyncio.get_running_loop().call_later(PAYMENT_INTERVAL_S, self._tick)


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
