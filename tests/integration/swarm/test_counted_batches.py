"""In a sync run each batch of a loop counts once, or a message has named it.

The model has a weight for each batch, and training on a batch adds 1 to it.

Shapes: B batches of an epoch.
"""

import asyncio
import io
import math
import tempfile
import warnings
from collections.abc import Callable, Iterable
from contextlib import redirect_stderr, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice
from pathlib import Path

import pytest
import torch
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.utils.data import DataLoader

from decentra.errors import ConfigError
from decentra.swarm.positions import declared_position
from tests.support.in_process_swarm import (
    DENSE,
    InProcessSwarm,
    idle_step,
    in_event_loop,
    one_weight,
    wait_until,
)
from tests.support.played_run import PlayedRun, has_stopped_at, run_alone

NUM_ROUNDS = 3
DRIFT = 100.0
FOLLOWING_KINDS = ("one call", "epochs from 0", "steps from next_step")
OWN_KINDS = ("epochs from a checkpoint", "steps from a checkpoint", "steps from 0")


@dataclass(frozen=True)
class CountingPlan:
    """How a script counts.

    Attributes:
        miscount: The steps that it declares, less those that its epochs have.
        crash_step: Its first process ends before this step, unless the run is over by then.
    """

    kind: str
    num_epochs: int = 3
    num_batches: int = 4
    batches_per_step: int = 1
    miscount: int = 0
    crash_step: int = 1000

    @property
    def epoch_steps(self) -> int:
        return math.ceil(self.num_batches / self.batches_per_step)

    @property
    def num_steps(self) -> int:
        if self.kind == "one call":  # it accumulates across the ends of epochs
            return math.ceil(self.num_epochs * self.num_batches / self.batches_per_step)
        return self.num_epochs * self.epoch_steps

    @property
    def declared_steps(self) -> int:
        return max(1, self.num_steps + self.miscount)

    @property
    def has_crash(self) -> bool:
        return self.crash_step < self.declared_steps

    def expected_counts(self) -> Tensor:
        """A single call takes as many batches as it declares."""
        num_taken = self.num_epochs * self.num_batches
        if self.kind == "one call":
            num_taken = self.declared_steps * self.batches_per_step
        taken = torch.arange(num_taken) % self.num_batches
        return taken.bincount(minlength=self.num_batches).float()


@dataclass
class CountingScript:
    """One process of a script. `saved_step` stands for its checkpoint."""

    plan: CountingPlan
    crash_step: float
    saved_step: int = 0
    last_weights_B: Tensor = field(init=False)

    def __post_init__(self) -> None:
        self.model = nn.Embedding.from_pretrained(torch.zeros(self.plan.num_batches, 1), False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        total = None if self.plan.kind == "one call" else self.plan.declared_steps
        self.swarm = InProcessSwarm("", self.model, self.optimizer, total_steps=total)

    def run(self) -> None:
        plan = self.plan
        with suppress(MemoryError), self.swarm as swarm:
            batches = partial(swarm.batches, batches_per_step=plan.batches_per_step)
            loader = DataLoader(range(plan.num_batches), shuffle=True)
            if plan.kind == "one call":
                self._train(batches(range(plan.num_batches), plan.declared_steps))
            elif plan.kind.startswith("epochs"):
                for _epoch in range(self._first_step() // plan.epoch_steps, plan.num_epochs):
                    self._train(batches(loader))
            else:
                for step in range(self._first_step(), plan.num_steps):
                    start = step % plan.epoch_steps * plan.batches_per_step
                    self._train(range(plan.num_batches)[start:][: plan.batches_per_step])

    def _first_step(self) -> int:
        if self.plan.kind.endswith("next_step"):
            return self.swarm.next_step
        return self.saved_step if self.plan.kind.endswith("checkpoint") else 0

    def _train(self, batches: Iterable[int | Tensor]) -> None:
        num_pending = 0
        for batch in batches:
            (-self.model(torch.as_tensor(batch)).sum()).backward()
            num_pending += 1
            if num_pending == self.plan.batches_per_step:
                self._step()
                num_pending = 0
        if num_pending:
            self._step()

    def _step(self) -> None:
        if self.saved_step >= self.crash_step:
            raise MemoryError
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.saved_step += 1
        self.last_weights_B = self.model.weight.detach().flatten().clone()


async def play_process(run: PlayedRun, script: CountingScript) -> None:
    """Plays the remaining rounds, up to the one in which the script ends by an error."""
    total = script.plan.declared_steps
    num_rounds = min(NUM_ROUNDS, total)
    run.step_offset = total * run.num_rounds // num_rounds
    async with run.peer(script.swarm, script.run) as proxy:
        for number in range(run.num_rounds, num_rounds):
            start, end = (total * each // num_rounds for each in (number, number + 1))
            run.open_slice(proxy, start, end)
            await wait_until(partial(has_stopped_at, proxy, end - run.step_offset))
            if proxy.has_crashed:
                return
            await run.play_round([proxy], start, end)
        await proxy.stop(run.weights, {"reason": "the run is over"})


@dataclass(frozen=True)
class CountedRun:
    """What came of a plan.

    Attributes:
        complaints: The warnings and errors.
        notices: The other lines.
        has_last_weights: The model had the run's last weights right after its last step.
    """

    counts_B: Tensor
    complaints: list[str]
    notices: str
    has_last_weights: bool
    num_skipped_steps: int


def play(plan: CountingPlan) -> CountedRun:
    script = CountingScript(plan, plan.crash_step if plan.has_crash else math.inf)
    errors = []
    with (
        tempfile.TemporaryDirectory() as root,
        warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught,
    ):
        run = PlayedRun.create(Path(root, "run"), script.model)
        run.drift = DRIFT
        with redirect_stderr(io.StringIO()) as notices:
            try:
                asyncio.run(play_process(run, script))
                if run.num_rounds < min(NUM_ROUNDS, plan.declared_steps):
                    script = CountingScript(plan, math.inf, script.saved_step)
                    asyncio.run(play_process(run, script))
            except ConfigError as error:
                errors.append(str(error))
    last_weights_B = getattr(script, "last_weights_B", torch.empty(0))
    return CountedRun(
        counts_B=run.weights[DENSE] - DRIFT * run.num_rounds,
        complaints=[str(each.message) for each in caught] + errors,
        notices=notices.getvalue(),
        has_last_weights=torch.equal(last_weights_B, run.weights[DENSE]),
        num_skipped_steps=run.step_offset,
    )


PLANS = st.builds(
    CountingPlan,
    kind=st.sampled_from(FOLLOWING_KINDS + OWN_KINDS),
    num_epochs=st.integers(1, 4),
    num_batches=st.integers(1, 7),
    batches_per_step=st.integers(1, 3),
    miscount=st.just(0) | st.integers(-4, 4),
    crash_step=st.integers(0, 16),
)


@settings(max_examples=100, deadline=None, phases=[Phase.explicit, Phase.reuse, Phase.generate])
@given(PLANS)
@example(CountingPlan("epochs from 0", num_batches=5, batches_per_step=2, crash_step=7))
@example(CountingPlan("epochs from 0", num_batches=5, batches_per_step=2, miscount=-3))
@pytest.mark.slow
def test_each_batch_counts_once_or_a_message_names_it(plan: CountingPlan) -> None:
    played = play(plan)

    is_exact = torch.equal(played.counts_B, plan.expected_counts())
    has_right_total = plan.declared_steps == plan.num_steps or plan.kind == "one call"
    if has_right_total and (plan.kind in FOLLOWING_KINDS or not plan.has_crash):
        assert is_exact
        assert not played.complaints
        assert played.has_last_weights
    elif not played.num_skipped_steps:
        assert is_exact or played.complaints
    else:
        names_remedy = "swarm.next_step" in played.notices or "range(EPOCHS)" in played.notices
        assert is_exact or played.complaints or names_remedy
    if played.num_skipped_steps and plan.kind in ("one call", "epochs from 0"):
        assert f"resumes at this peer's step {played.num_skipped_steps}" in played.notices
    if not played.num_skipped_steps:
        assert not played.notices


def test_a_script_that_skips_its_epochs_twice_is_told_what_to_write() -> None:
    played = play(CountingPlan("epochs from a checkpoint", num_epochs=6, crash_step=9))
    assert "for epoch in range(EPOCHS)" in played.notices
    assert "the run waits for this peer" in played.complaints[0]


@pytest.mark.parametrize(
    ("kind", "miscount", "message"),
    [
        ("steps from 0", -2, "exceeds total_steps=10"),
        ("epochs from 0", -2, "the last 2 batches of this epoch are skipped"),
        ("epochs from 0", 2, "2 steps short of total_steps=14"),
    ],
)
def test_a_wrong_total_gets_one_warning(kind: str, miscount: int, message: str) -> None:
    (complaint,) = play(CountingPlan(kind, miscount=miscount)).complaints
    assert message in complaint


async def warnings_of(
    folder: Path,
    train: Callable[[InProcessSwarm, nn.Module, Callable[[], None]], None],
    *,
    calls_step: bool = False,
) -> list[str]:
    """Runs a loop of three steps."""
    model = one_weight()
    optimizer = torch.optim.SGD(model.parameters())
    swarm = InProcessSwarm("", model, [optimizer] if calls_step else optimizer, total_steps=3)
    step = partial(idle_step, model, optimizer)
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        await run_alone(folder, model, swarm, partial(train, swarm, model, step), num_steps=3)
    return [str(each.message) for each in caught]


@in_event_loop
async def test_a_long_warm_up_without_steps_is_normal(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, _model: nn.Module, step: Callable[[], None]) -> None:
        for number in swarm.batches(range(5000), num_steps=3):
            if number >= 4000:
                step()

    assert not await warnings_of(tmp_path, train)


@in_event_loop
async def test_an_endless_stream_without_steps_gets_one_warning(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, _model: nn.Module, step: Callable[[], None]) -> None:
        for number in swarm.batches(count(), num_steps=3):
            if number >= 5000:
                step()

    (message,) = await warnings_of(tmp_path, train)
    assert "skips these steps on purpose" in message


@in_event_loop
async def test_a_step_that_has_overflowed_is_not_owed(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, _model: nn.Module, step: Callable[[], None]) -> None:
        for number in swarm.batches(range(3)):
            (step if number else swarm.skip_step)()

    assert not await warnings_of(tmp_path, train)


@in_event_loop
async def test_a_sync_loop_that_abandons_a_loader_gets_the_line_to_write(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, _model: nn.Module, step: Callable[[], None]) -> None:
        for shard in (range(5), range(5, 9)):
            for _ in islice(swarm.batches(shard), 2):
                step()

    with pytest.raises(ConfigError, match=r"after 2 batches.*num_steps=N"):
        await warnings_of(tmp_path, train)


@in_event_loop
async def test_the_last_batch_may_have_more_updates_than_the_one_before(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, _model: nn.Module, step: Callable[[], None]) -> None:
        for number in swarm.batches(range(3)):
            step()
            if number % 2 == 0:  # as for the generator of a WGAN
                assert not swarm.is_over
                step()
            swarm.step()
        assert swarm.is_over

    assert not await warnings_of(tmp_path, train, calls_step=True)


@in_event_loop
async def test_a_second_step_on_a_batch_gets_the_line_to_write(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, _model: nn.Module, step: Callable[[], None]) -> None:
        for number in swarm.batches(range(2)):
            step()
            if number == 0:
                step()

    (message,) = await warnings_of(tmp_path, train)
    assert "Swarm(invite, model, [optimizer])" in message


@in_event_loop
async def test_a_declared_remainder_is_dropped_without_a_warning(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, _model: nn.Module, step: Callable[[], None]) -> None:
        for number in swarm.batches(range(7), batches_per_step=2, steps_per_epoch=3):
            if number % 2:
                step()

    assert not await warnings_of(tmp_path, train)


@pytest.mark.parametrize(("steps_per_epoch", "num_batches"), [(11, 23), (10, 25)])
def test_a_declaration_shows_where_an_epoch_ends(steps_per_epoch: int, num_batches: int) -> None:
    assert declared_position(12, 21, 2, steps_per_epoch) == num_batches


@in_event_loop
async def test_a_write_after_the_end_is_named(tmp_path: Path) -> None:
    def train(swarm: InProcessSwarm, model: nn.Module, step: Callable[[], None]) -> None:
        for _ in swarm.batches(range(3)):
            step()
        model.weight.data += 1

    (message,) = await warnings_of(tmp_path, train)
    assert "weights changed after the last recorded step" in message


@pytest.mark.parametrize("calls_step", [False, True])
@in_event_loop
async def test_writes_after_each_update_need_a_call_of_step(
    tmp_path: Path, calls_step: bool
) -> None:
    def train(swarm: InProcessSwarm, model: nn.Module, step: Callable[[], None]) -> None:
        for _ in swarm.batches(range(3)):
            step()
            model.weight.data += 1
            if calls_step:
                swarm.step()

    messages = await warnings_of(tmp_path, train, calls_step=calls_step)
    assert ["call swarm.step()" in each for each in messages] == ([] if calls_step else [True])
