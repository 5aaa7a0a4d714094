"""No weights leave a peer before their steps are recorded, or beyond its privacy budget."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from opacus import PrivacyEngine
from opacus.accountants import create_accountant
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from decentra import PrivacyBudget, Swarm
from decentra.errors import ConfigError, IntegrityError, TrainingError
from decentra.runtime.ranks import Ranks
from decentra.swarm.privacy_budget import LEDGER_FILE, PrivacyGuard
from tests.support.in_process_swarm import (
    DENSE,
    InProcessSwarm,
    in_event_loop,
    in_thread,
    joined,
    layout_of,
    snapshot_of,
    step_until,
    wait_until,
)

pytestmark = pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")

NOISE, RATE, DELTA = 1.0, 0.1, 1e-5


def epsilon_of(num_steps: int) -> float:
    accountant = create_accountant("rdp")
    accountant.history = [(NOISE, RATE, num_steps)]
    return accountant.get_epsilon(DELTA)


def recorded_steps(folder: Path) -> int:
    return sum(entry[2] for entry in json.loads((folder / LEDGER_FILE).read_text())["history"])


class Process:
    """One start of a peer whose budget has room for `max_steps` steps."""

    def __init__(self, max_steps: int) -> None:
        self.accountant = create_accountant("rdp")
        self.budget = PrivacyBudget(self.accountant, epsilon=epsilon_of(max_steps), delta=DELTA)
        self.guard = PrivacyGuard(self.budget, Ranks.connect())

    def step(self, noise: float = NOISE, num_earlier_steps: int = 0) -> None:
        self.accountant.step(noise_multiplier=noise, sample_rate=RATE)
        self.guard.check_step(num_earlier_steps)

    def train(self) -> int:
        num_steps = 0
        while self.guard.allows_step():
            self.step()
            num_steps += 1
        return num_steps


@contextmanager
def started(folder: Path, max_steps: int = 5) -> Iterator[Process]:
    process = Process(max_steps)
    with process.guard.open(folder):
        yield process


def test_a_restart_continues_from_the_steps_that_could_have_left(tmp_path: Path) -> None:
    with started(tmp_path) as first:
        first.step()
        first.step()
        first.guard.record()
        first.step()  # never sent
    with started(tmp_path) as second:
        assert second.train() == 3
        second.guard.record()
    with second.guard.open(tmp_path):  # as with another Swarm in the same process
        assert second.accountant.history == [(NOISE, RATE, 5)]
    with started(tmp_path) as third:
        assert not third.guard.allows_step()
        with pytest.raises(TrainingError, match="not applied"):
            third.step()
        assert third.accountant.get_epsilon(DELTA) == epsilon_of(5)


@pytest.mark.parametrize("noise", [0.3, 0.0])
def test_a_step_with_less_noise_cannot_exceed_the_budget(tmp_path: Path, noise: float) -> None:
    with started(tmp_path) as process:
        process.step()
        with pytest.raises(TrainingError):
            process.step(noise)
        assert process.accountant.history == [(NOISE, RATE, 1)]


def test_merged_steps_are_charged_if_the_ledger_is_missing(tmp_path: Path) -> None:
    with started(tmp_path) as process:
        process.step(num_earlier_steps=3)
        assert process.train() == 1


@pytest.mark.parametrize("content", ["", "{}", '{"history": [[1, 0.1, -5]]}'])
def test_a_damaged_ledger_is_not_taken_for_an_empty_one(tmp_path: Path, content: str) -> None:
    (tmp_path / LEDGER_FILE).write_text(content)
    with pytest.raises(IntegrityError, match="damaged"), started(tmp_path):
        pass


def test_a_budget_that_would_not_count_all_steps_is_refused(tmp_path: Path) -> None:
    with started(tmp_path) as process:
        with pytest.raises(ConfigError, match="another process"), started(tmp_path):
            pass
        with pytest.raises(ConfigError, match="has not counted"):
            process.guard.check_step(0)
    model = nn.Linear(2, 2)
    with pytest.raises(ConfigError, match="make_private"):
        Swarm("", model, torch.optim.SGD(model.parameters()), privacy=process.budget)


@in_event_loop
async def test_a_loop_records_before_a_snapshot_and_ends_with_its_budget(tmp_path: Path) -> None:
    model = nn.Linear(2, 2)
    layout = layout_of(model, tmp_path, mode="async")
    engine = PrivacyEngine(accountant="rdp")
    model, optimizer, _ = engine.make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        data_loader=DataLoader(TensorDataset(torch.zeros(10, 2))),
        noise_multiplier=NOISE,
        max_grad_norm=1.0,
    )
    budget = PrivacyBudget(engine.accountant, epsilon=epsilon_of(100), delta=DELTA)
    swarm = InProcessSwarm("", model, optimizer, privacy=budget)

    def step() -> None:
        model(torch.ones(1, 2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    def train() -> None:
        while not swarm.is_over:
            step()

    async with joined(swarm, layout) as proxy:
        snapshot = await step_until(step, snapshot_of(proxy, DENSE))
        assert recorded_steps(tmp_path) == snapshot.taken.num_steps > 0
        training = in_thread(train)
        await wait_until(lambda: proxy.is_finished)
        snapshot = await snapshot_of(proxy, DENSE)
        assert recorded_steps(tmp_path) == snapshot.taken.num_steps == 100
        await proxy.stop(None, {"reason": "the run is over"})
        await training
