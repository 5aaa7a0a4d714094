"""Own loops and Trainers train the rows of the step that a synchronous run asks for."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

import pytest
import torch
from datasets import Dataset
from torch import Tensor, nn
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

from decentra.errors import ConfigError
from decentra.ids import RunId
from decentra.ipc.messages import Pace
from decentra.peer.state_dir import bind_to_run
from decentra.protocol.auth.invite import Invite
from decentra.runtime.ranks import Ranks
from decentra.swarm.positions import PositionFile
from decentra.swarm.resuming import resume_rows, resume_schedule
from tests.support.in_process_swarm import (
    Pair,
    in_event_loop,
    in_thread,
    layout_of,
    one_weight,
    paired,
)

NUM_ROWS = 10
EPOCH = range(75)


class Stream:
    def __iter__(self) -> Iterator[int]:
        return iter(range(NUM_ROWS))


LOADERS: dict[str, Callable[[], Iterable[Any]]] = {
    "shuffled": lambda: DataLoader(range(NUM_ROWS), shuffle=True),
    "seeded": lambda: DataLoader(range(NUM_ROWS), shuffle=True, generator=torch.Generator()),
    "stream": Stream,
}


async def move_to(pair: Pair, step: int) -> None:
    pair.proxy.set_pace(Pace(budget_epochs=3.0, step_offset=step - pair.loop.num_steps))
    await in_thread(pair.loop.wait_until, lambda: pair.loop.is_sync and pair.loop.next_step == step)


async def train(pair: Pair, batches: Iterator[Any], num_steps: int) -> list[int]:
    """Makes steps of two batches, and returns these."""
    rows = []
    for _ in range(num_steps):
        rows += await in_thread(lambda: list(map(int, islice(batches, 2))))
        await in_thread(pair.step)
    return rows


@pytest.mark.parametrize("kind", LOADERS)
@in_event_loop
async def test_batches_follow_a_restart_a_rollback_and_an_excuse(tmp_path: Path, kind: str) -> None:
    layout = layout_of(one_weight(), tmp_path)
    noise = []
    async with paired(one_weight(), layout) as pair:
        await move_to(pair, 0)
        rows = await train(pair, pair.loop.batches(LOADERS[kind](), 15, batches_per_step=2), 15)
        noise.append(torch.rand(4))
    assert sorted(rows) == sorted(3 * list(range(NUM_ROWS)))
    assert (rows[:10] == rows[10:20]) == (kind == "stream")

    async with paired(one_weight(), layout) as pair:
        batches = pair.loop.batches(LOADERS[kind](), 15, batches_per_step=2)
        for step in (8, 5, 1, 12):
            await move_to(pair, step)
            assert await train(pair, batches, 3) == rows[2 * step : 2 * step + 6]
        noise.append(torch.rand(4))
    assert not torch.equal(*noise)


@in_event_loop
async def test_batches_that_cannot_be_found_are_refused(tmp_path: Path) -> None:
    async with paired(one_weight(), layout_of(one_weight(), tmp_path)) as pair:
        await move_to(pair, 3)
        batches = pair.loop.batches(iter(range(30)), 15, batches_per_step=2)
        assert await train(pair, batches, 1) == [6, 7]
        await move_to(pair, 2)
        with pytest.raises(ConfigError, match="an iterator cannot"):
            await train(pair, batches, 1)
        with pytest.warns(match="batches_per_step=2"):
            await train(pair, pair.loop.batches(range(30), 15), 5)


async def rows_of_epochs(
    pair: Pair, num_steps: int, remainder: str = "drop", **declarations: int
) -> list[int]:
    """Makes steps of 8 batches in 10 epochs of 75, and returns the number of each batch drawn."""
    drawn = []
    last_step = pair.loop.num_steps + num_steps

    def run() -> None:
        num_pending = 0
        for epoch in range(10):
            for row in pair.loop.batches(EPOCH, batches_per_step=8, **declarations):
                drawn.append(epoch * len(EPOCH) + row)
                num_pending += 1
                if num_pending == 8 or (remainder == "step" and row == EPOCH[-1]):
                    pair.step()
                    num_pending = 0
                if pair.loop.num_steps == last_step:
                    return
            if remainder == "drop":
                num_pending = 0

    await in_thread(run)
    return drawn


# 90 steps are also 9 epochs of 10, so the total does not show what happens to the remainder.
@pytest.mark.parametrize(
    ("remainder", "num_made", "expected"),
    [
        ("drop", 47, range(372, 383)),  # It drops three batches again, and trains from 375 on.
        ("drop", 45, range(372, 383)),
        ("step", 47, range(340, 348)),
        ("carry", 47, range(360, 368)),
    ],
)
@in_event_loop
async def test_a_restart_resumes_at_the_recorded_batch(
    tmp_path: Path, remainder: str, num_made: int, expected: range
) -> None:
    layout = layout_of(one_weight(), tmp_path)
    async with paired(one_weight(), layout, total_steps=90) as pair:
        await move_to(pair, 0)
        await rows_of_epochs(pair, num_made, remainder)
    async with paired(one_weight(), layout, total_steps=90) as pair:
        await move_to(pair, 45)
        drawn = await rows_of_epochs(pair, 1, remainder)
    assert drawn == list(expected)


@in_event_loop
async def test_a_step_without_a_record_needs_the_steps_of_an_epoch(tmp_path: Path) -> None:
    layout = layout_of(one_weight(), tmp_path)
    async with paired(one_weight(), layout, total_steps=90) as pair:
        await move_to(pair, 45)
        with pytest.raises(ConfigError, match=r"steps_per_epoch=10\) .* steps_per_epoch=9 "):
            await rows_of_epochs(pair, 1)
    async with paired(one_weight(), layout, total_steps=90) as pair:
        await move_to(pair, 45)
        assert await rows_of_epochs(pair, 1, steps_per_epoch=9) == list(range(375, 383))


@pytest.mark.parametrize(("next_run", "position"), [("a", 375), ("b", None)])
def test_a_state_directory_keeps_only_the_positions_of_its_run(
    tmp_path: Path, next_run: str, position: int | None
) -> None:
    bind_to_run(tmp_path, Invite(RunId("a" * 64), bytes(32)), is_chosen_by_user=True)
    PositionFile(tmp_path, "name", Ranks()).write(45, 375)
    bind_to_run(tmp_path, Invite(RunId(next_run * 64), bytes(32)), is_chosen_by_user=True)
    assert PositionFile(tmp_path, "name", Ranks()).read(45) == position


@in_event_loop
async def test_an_async_loop_skips_no_batch_after_a_restart(tmp_path: Path) -> None:
    layout = layout_of(one_weight(), tmp_path)
    for _ in range(2):
        async with paired(one_weight(), layout, total_steps=90) as pair:
            assert await rows_of_epochs(pair, 46) == list(range(383))


@in_event_loop
async def test_a_restart_skips_a_warm_up_and_says_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    layout = layout_of(one_weight(), tmp_path)
    async with paired(one_weight(), layout) as pair:
        await move_to(pair, 0)
        batches = pair.loop.batches(range(99), 15, batches_per_step=2)
        await in_thread(list, islice(batches, 20))
        await train(pair, batches, 4)
    async with paired(one_weight(), layout) as pair:
        await move_to(pair, 3)
        batches = pair.loop.batches(range(99), 15, batches_per_step=2)
        assert await train(pair, batches, 1) == [26, 27]
    assert "20 of the skipped batches had no optimizer step" in capsys.readouterr().err


@pytest.mark.parametrize("wrap", [list, iter])
@pytest.mark.parametrize("step", [8, 15 + 8], ids=["restarted", "in a second budget"])
@in_event_loop
async def test_a_loop_with_a_loader_for_each_pass_goes_on_in_the_right_one(
    tmp_path: Path, wrap: Callable[..., Iterable[int]], step: int
) -> None:
    async with paired(one_weight(), layout_of(one_weight(), tmp_path), total_steps=15) as pair:
        await move_to(pair, step)
        shards = [range(6), range(6, 20), range(20, 30)]
        passes = [pair.loop.batches(wrap(shard), batches_per_step=2) for shard in shards]
        batches = chain(*passes)
        assert await train(pair, batches, 5) == list(range(16, 26))
        await move_to(pair, 1)
        with pytest.raises(ConfigError, match="restart the script"):
            await train(pair, batches, 1)


class RowReader(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(one_weight())
        self.rows: list[int] = []

    def forward(self, input_ids: Tensor) -> dict[str, Tensor]:
        self.rows += input_ids.flatten().tolist()
        return {"loss": self[0](input_ids.float()).mean()}


class GoToStep(TrainerCallback):
    def __init__(self, step: int) -> None:
        self.step = step
        self.record: list[tuple[list[int], float]] = []

    def on_train_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        resume_rows(self.step, args, state, parts["train_dataloader"], seed=1)
        resume_schedule(self.step, state, parts["lr_scheduler"])

    def on_optimizer_step(self, *_: Any, **parts: Any) -> None:
        self.record.append((parts["model"].rows, parts["optimizer"].param_groups[0]["lr"]))
        parts["model"].rows = []


def steps_from(
    step: int, folder: Path, checkpoint: int = 0, *, is_stream: bool = False, **arguments: Any
) -> list[tuple[list[int], float]]:
    """Returns the rows and the rate of each step, in three epochs of three steps."""
    args = TrainingArguments(
        str(folder),
        max_steps=9,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_strategy="no" if step else "steps",
        save_steps=1,
        use_cpu=True,
        **arguments,
    )
    rows = Dataset.from_dict({"input_ids": [[number] for number in range(9)]})
    dataset = rows.to_iterable_dataset() if is_stream else rows
    callback = GoToStep(step)
    trainer = Trainer(RowReader(), args, train_dataset=dataset, callbacks=[callback])
    trainer.train(str(folder / f"checkpoint-{checkpoint}") if checkpoint else None)
    return callback.record


@pytest.mark.slow_variants
@pytest.mark.parametrize("strategy", ["random", "sequential", "group_by_length"])
def test_a_trainer_goes_on_with_any_checkpoint_or_none(tmp_path: Path, strategy: str) -> None:
    uninterrupted = steps_from(0, tmp_path, train_sampling_strategy=strategy)
    for step, checkpoint in [(1, 0), (3, 0), (5, 0), (4, 2), (4, 3), (4, 4), (4, 5)]:
        resumed = steps_from(step, tmp_path, checkpoint, train_sampling_strategy=strategy)
        assert resumed == uninterrupted[step:]
    with pytest.raises(ConfigError, match="without resume_from_checkpoint"):
        steps_from(2, tmp_path, checkpoint=3)


def test_a_trainer_with_a_stream_is_refused_with_the_line_to_add(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r'islice\(stream, 36\).*strategy="sequential"'):
        steps_from(2, tmp_path, is_stream=True)
    uninterrupted = steps_from(0, tmp_path, is_stream=True)
    resumed = steps_from(1, tmp_path, train_sampling_strategy="sequential")
    assert resumed[0] == uninterrupted[1]
