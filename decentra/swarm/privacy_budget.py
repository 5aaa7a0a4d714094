"""`decentra.PrivacyBudget`, which enforces a limit on Opacus' privacy loss across restarts.

The *ledger* is a file with the accountant's history. It is written before the sidecar gets any
weights, so it covers every delta that can have left the machine. A rollback does not change it.
"""

import copy
import json
import math
import warnings
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Annotated, Any

from filelock import FileLock, Timeout
from pydantic import BaseModel, Field, ValidationError

from decentra.errors import ConfigError, IntegrityError, TrainingError
from decentra.runtime.ranks import Ranks
from decentra.storage.files import replace_public_file

LEDGER_FILE = "privacy-ledger.json"
NO_BUDGET = (
    "Opacus' accountant starts from zero after a restart, and then understates epsilon. To record "
    "and limit the spending, use Swarm(..., privacy=decentra.PrivacyBudget(engine.accountant, "
    "epsilon=..., delta=...))"
)

History = list[tuple[float, float, int]]  # noise multiplier, sample rate and number of steps
_Quantity = Annotated[float, Field(ge=0, allow_inf_nan=False)]


class _Ledger(BaseModel):
    history: list[tuple[_Quantity, _Quantity, Annotated[int, Field(ge=1)]]]


class PrivacyBudget:
    """Limits the privacy loss of a peer that trains with Opacus, across restarts and rollbacks.

    ```python
    budget = decentra.PrivacyBudget(engine.accountant, epsilon=4.0, delta=1e-5)
    with decentra.Swarm(INVITE, model, optimizer, privacy=budget) as swarm:
        ...
    ```

    On joining, `Swarm` adds the recorded steps of earlier processes to the accountant, so
    `engine.get_epsilon` reports the total. It records new steps on disk before their delta can
    leave. Once another step would exceed the budget, the peer stops training and waits for the
    final model, as if its loop had ended. Steps that were lost before they were sent cost nothing.

    Args:
        accountant: The accountant of the `PrivacyEngine` that made the optimizer private.
        epsilon: The limit on the total privacy loss.
        delta: The delta at which epsilon is computed.
        ledger: The file that records the steps. By default it is in the peer's state directory,
            and covers one run. Pass the same path in all runs on the same data to limit their sum.

    Raises:
        ConfigError: An argument is invalid.
    """

    def __init__(
        self, accountant: Any, *, epsilon: float, delta: float, ledger: str | Path | None = None
    ) -> None:
        if not (hasattr(accountant, "history") and hasattr(accountant, "get_epsilon")):
            raise ConfigError(
                "expected an accountant of Opacus, such as engine.accountant, got "
                f"{type(accountant).__name__}"
            )
        if not (0 < epsilon < math.inf and 0 < delta < 1):
            raise ConfigError(
                f"expected epsilon > 0 and 0 < delta < 1, got epsilon={epsilon} and delta={delta}"
            )
        self.accountant = accountant
        self.epsilon = epsilon
        self.delta = delta
        self.ledger = None if ledger is None else Path(ledger).expanduser().absolute()


class PrivacyGuard:
    """Applies a `PrivacyBudget` to the steps of one `Swarm`.

    Args:
        budget: The budget.
        ranks: The peer's ranks, whose accountants count the same steps. Only the first one accesses
            the ledger.
    """

    def __init__(self, budget: PrivacyBudget, ranks: Ranks) -> None:
        self._budget = budget
        self._accountant = budget.accountant
        self._ranks = ranks
        self._path: Path | None = None  # None unless the ledger is open
        self._recorded: History = []
        self._num_counted = 0
        # For the history's last entry: the steps known to fit, and whether one more does not.
        self._limit: tuple[History, tuple[float, float], int, bool] | None = None

    @contextmanager
    def open(self, state_dir: Path) -> Iterator[None]:
        """Locks the ledger, and adds its steps to the accountant.

        Raises:
            ConfigError: Another process uses the ledger.
            IntegrityError: The ledger is damaged.
        """
        path = self._budget.ledger or state_dir / LEDGER_FILE
        with ExitStack() as stack:
            content = b""
            if self._ranks.is_first:
                try:
                    stack.enter_context(FileLock(f"{path}.lock", blocking=False))
                except Timeout:
                    raise ConfigError(f"another process is spending the budget in {path}") from None
                content = path.read_bytes() or b" " if path.exists() else b""
            self._recorded = _parse_ledger(self._ranks.broadcast_bytes(content), path)
            # An accountant that has served an earlier `Swarm` already begins with these steps.
            if not _begins_with(self._history, self._recorded):
                self._accountant.history = _merge([*self._recorded, *self._history])
            self._num_counted = _count_steps(self._history)
            self._path = path
            yield

    def allows_step(self) -> bool:
        """Returns whether another step like the last one stays within the budget."""
        return self._path is None or not self._history or self._fits(num_added=1)

    def check_step(self, num_earlier_steps: int) -> None:
        """Checks a step that the accountant has counted, before it changes the weights.

        Args:
            num_earlier_steps: The steps that the run has merged from this peer. If the ledger is
                empty, because it was lost or is new, they are charged like this step.

        Raises:
            ConfigError: The accountant does not count the optimizer's steps.
            TrainingError: The step exceeds the budget.
        """
        if _count_steps(self._history) <= self._num_counted:
            raise ConfigError(
                "the accountant of the PrivacyBudget has not counted this step; pass the "
                "accountant of the PrivacyEngine whose make_private returned the optimizer"
            )
        if not self._num_counted:
            self._accountant.history = _with_added_steps(self._history, num_earlier_steps)
        is_allowed = self._fits(num_added=0)
        if not is_allowed:
            self._accountant.history = _with_added_steps(self._history, -1)
        self._num_counted = _count_steps(self._history)
        if not is_allowed:
            raise TrainingError(f"{self.describe_end()}, so this step was not applied")

    def record(self) -> None:
        """Writes the steps so far to disk. If that fails, the weights must not be sent."""
        history = self._history
        if self._path is not None and self._ranks.is_first and history != self._recorded:
            replace_public_file(self._path, json.dumps({"history": history}).encode())
            self._recorded = history

    def describe_end(self) -> str:
        """Returns the reason why training stops."""
        budget = self._budget
        return (
            f"the privacy budget of epsilon {budget.epsilon:g} at delta {budget.delta:g} has no "
            f"room for another step (see {self._path})"
        )

    @property
    def _history(self) -> History:
        return [(float(noise), float(rate), int(n)) for noise, rate, n in self._accountant.history]

    def _fits(self, num_added: int) -> bool:
        """Returns whether the history fits the budget if its last entry has more steps.

        Computing epsilon can take longer than a step. Each check therefore looks twice as far
        ahead as it must, and bisects once it has passed the limit.
        """
        *earlier, (noise, rate, num_steps) = self._history
        needed = num_steps + num_added
        num_fitting, is_limit = 0, False
        if self._limit is not None and self._limit[:2] == (earlier, (noise, rate)):
            num_fitting, is_limit = self._limit[2:]
        if needed > num_fitting and not is_limit:

            def exceeds(count: int) -> bool:
                return not self._epsilon([*earlier, (noise, rate, count)]) <= self._budget.epsilon

            num_fitting, is_limit = 2 * needed, exceeds(2 * needed)
            if is_limit:
                num_fitting = bisect_left(range(2 * needed), True, lo=needed, key=exceeds) - 1
            self._limit = (earlier, (noise, rate), num_fitting, is_limit)
        return needed <= num_fitting

    def _epsilon(self, history: History) -> float:
        if not all(noise for noise, _, _ in history):
            return math.inf
        accountant = copy.copy(self._accountant)
        accountant.history = history
        with warnings.catch_warnings(action="ignore"):  # about the precision of trial values
            return float(accountant.get_epsilon(self._budget.delta))


def _parse_ledger(content: bytes, path: Path) -> History:
    try:
        return _Ledger.model_validate_json(content).history if content else []
    except ValidationError:
        raise IntegrityError(
            f"the privacy ledger {path} is damaged, so the spent budget is unknown; restore it "
            "from a backup"
        ) from None


def _count_steps(history: History) -> int:
    return sum(num_steps for _, _, num_steps in history)


def _merge(history: History) -> History:
    """Joins neighbouring entries with equal parameters, and drops those without steps."""
    merged: History = []
    for noise, rate, num_steps in history:
        if merged and merged[-1][:2] == (noise, rate):
            num_steps += merged.pop()[2]
        if num_steps:
            merged.append((noise, rate, num_steps))
    return merged


def _with_added_steps(history: History, num_steps: int) -> History:
    noise, rate, _ = history[-1]
    return _merge([*history, (noise, rate, num_steps)])


def _begins_with(history: History, start: History) -> bool:
    if not start or len(history) < len(start):
        return not start
    *earlier, (noise, rate, num_steps) = history[: len(start)]
    return earlier == start[:-1] and (noise, rate) == start[-1][:2] and num_steps >= start[-1][2]
