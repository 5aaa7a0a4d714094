"""Own loops and Trainers train the rows of the step that a synchronous run asks for."""

import json
import random
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain, cycle, islice, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from datasets import Dataset
from torch import Tensor, nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Subset,
    random_split,
)
from tqdm import tqdm
from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments

from decentra import Swarm
from decentra.errors import ConfigError
from decentra.ids import RunId
from decentra.ipc.messages import TrainerSchedule
from decentra.protocol.auth.invite import Invite
from decentra.runs.peer_state import bind_to_run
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


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(range(NUM_ROWS))


LOADERS: dict[str, Callable[[], Iterable[Any]]] = {
    "shuffled": lambda: DataLoader(range(NUM_ROWS), shuffle=True),
    "seeded": lambda: DataLoader(range(NUM_ROWS), shuffle=True, generator=torch.Generator()),
    "stream": Stream,
    "progress bar": lambda: tqdm(DataLoader(range(NUM_ROWS), shuffle=True), disable=True),
    "batch sampler": lambda: DataLoader(
        torch.arange(NUM_ROWS),
        batch_size=None,
        sampler=BatchSampler(RandomSampler(range(NUM_ROWS)), 1, drop_last=False),
    ),
}


class UnseededSampler:
    def __len__(self) -> int:
        return 30

    def __iter__(self) -> Iterator[int]:
        return iter(random.sample(range(30), 30))


class NoisyDataset:
    """Augments its rows, which it may shuffle itself or through indices."""

    def __init__(self, shuffles: str = "") -> None:
        self.is_flipped = [random.random() < 0.5 for _ in range(120)]
        self.rows = random.sample(range(120), 120) if shuffles == "rows" else list(range(120))
        self.partners = torch.randperm(120)
        if shuffles == "indices":
            self.indices = torch.randperm(120)

    def __len__(self) -> int:
        return 120

    def __getitem__(self, index: int) -> float:
        return self.rows[getattr(self, "indices", range(120))[index]] + random.random()


def table() -> Dataset:
    return Dataset.from_dict({"x": list(range(120))})


async def move_to(pair: Pair, step: int) -> None:
    pair.proxy.set_schedule(
        TrainerSchedule(budget_epochs=3.0, step_offset=step - pair.loop.num_steps)
    )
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
    allow = ["any_order"] if kind == "stream" else []
    async with paired(one_weight(), layout, allow=allow) as pair:
        await move_to(pair, 0)
        rows = await train(pair, pair.loop.batches(LOADERS[kind](), 15, batches_per_step=2), 15)
        noise.append(torch.rand(4))
    assert sorted(rows) == sorted(3 * list(range(NUM_ROWS)))
    assert (rows[:10] == rows[10:20]) == (kind == "stream")

    async with paired(one_weight(), layout, allow=allow) as pair:
        batches = pair.loop.batches(LOADERS[kind](), 15, batches_per_step=2)
        for step in (8, 5, 1, 12):
            await move_to(pair, step)
            assert await train(pair, batches, 3) == rows[2 * step : 2 * step + 6]
        noise.append(torch.rand(4))
    assert not torch.equal(*noise)


@in_event_loop
async def test_batches_that_cannot_be_found_are_refused(tmp_path: Path) -> None:
    async with paired(one_weight(), layout_of(one_weight(), tmp_path), allow="any_order") as pair:
        await move_to(pair, 3)
        batches = pair.loop.batches(iter(range(30)), 15, batches_per_step=2)
        assert await train(pair, batches, 1) == [6, 7]
        await move_to(pair, 2)
        with pytest.raises(ConfigError, match="an iterator cannot"):
            await train(pair, batches, 1)


@pytest.mark.parametrize("step", [0, 3])
@in_event_loop
async def test_undeclared_accumulation_is_an_error_if_the_position_was_computed(
    tmp_path: Path, step: int
) -> None:
    async with paired(one_weight(), layout_of(one_weight(), tmp_path)) as pair:
        await move_to(pair, step)
        expects = partial(pytest.raises, ConfigError) if step else pytest.warns
        with expects(match="batches_per_step=2"):
            await train(pair, pair.loop.batches(range(30), 15), 5)


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda: iter(LOADERS["shuffled"]()),
        lambda: enumerate(LOADERS["shuffled"]()),
        lambda: cycle(LOADERS["shuffled"]()),
        lambda: tqdm((row for row in LOADERS["shuffled"]()), disable=True),
        lambda: {"a", "b"},
        lambda: DataLoader(Stream()),
        lambda: DataLoader(range(30), sampler=UnseededSampler()),
        lambda: DataLoader(range(30), batch_sampler=BatchSampler(UnseededSampler(), 2, False)),
        UnseededSampler,
    ],
)
@in_event_loop
async def test_an_order_that_may_change_is_refused_before_the_first_batch(
    tmp_path: Path, make_loader: Callable[[], Iterable[Any]]
) -> None:
    async with paired(one_weight(), layout_of(one_weight(), tmp_path), total_steps=15) as pair:
        assert next(pair.loop.batches(make_loader())) is not None, "an async run needs no order"
        await move_to(pair, 0)
        with pytest.raises(ConfigError, match=r'skip examples.*allow=\["any_order"\]'):
            next(pair.loop.batches(make_loader()))


async def rows_around_restarts(
    folder: Path, batches_of: Callable[[Swarm], Iterator[Any]], *steps: int, **options: Any
) -> list[Any]:
    """Returns the batches of 12 steps. Before each restart, one more step is made and lost."""
    layout = layout_of(one_weight(), folder)
    rows: list[Any] = []

    def run(pair: Pair, num_steps: int) -> None:
        for batch in islice(batches_of(pair.loop), num_steps):
            rows.append(batch)
            pair.step()

    for start, end in pairwise((0, *steps, 12)):
        async with paired(one_weight(), layout, total_steps=12, **options) as pair:
            await move_to(pair, start)
            del rows[start:]
            await in_thread(run, pair, end + 1 - start)
    return rows


@pytest.mark.parametrize("convert", [list, torch.tensor, np.array])
@in_event_loop
async def test_a_list_that_is_shuffled_anew_loses_no_batch(
    tmp_path: Path, convert: Callable[[list[int]], Iterable[Any]]
) -> None:
    def batches_of(swarm: Swarm) -> Iterator[Any]:
        for _epoch in range(2):
            yield from swarm.batches(convert(random.sample(range(6), 6)))

    rows = list(map(int, await rows_around_restarts(tmp_path, batches_of, 2, 4, 9)))
    assert sorted(rows[:6]) == sorted(rows[6:]) == list(range(6))


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda: torch.randperm(120).split(10),
        lambda: list(DataLoader([{"x": row} for row in range(120)], 10, shuffle=True)),
        lambda: DataLoader(random.sample(range(120), 120), 10),
        lambda: DataLoader(table().shuffle(random.getrandbits(32)), 10),
        lambda: table().select(range(12)).shuffle(random.getrandbits(32)),
        lambda: DataLoader(NoisyDataset("rows"), 10),
        lambda: DataLoader(NoisyDataset("indices"), 10),
        lambda: DataLoader(ConcatDataset([range(40), Subset(NoisyDataset("rows"), range(80))]), 10),
        lambda: DataLoader(random_split(range(130), [120, 10])[0], 10, shuffle=True),
        lambda: DataLoader(
            range(120), 10, True, generator=torch.Generator().manual_seed(random.getrandbits(32))
        ),
    ],
)
@in_event_loop
async def test_a_restart_with_rows_in_other_batches_is_an_error_unless_allowed(
    tmp_path: Path, make_loader: Callable[[], Iterable[Any]]
) -> None:
    def batches_of(swarm: Swarm) -> Iterator[Any]:
        return swarm.batches(make_loader())

    with pytest.raises(ConfigError, match=r"differently than before the restart.*any_order"):
        await rows_around_restarts(tmp_path / "first", batches_of, 8)
    rows = await rows_around_restarts(tmp_path / "second", batches_of, 8, allow="any_order")
    assert len(rows) == 12


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda: list(torch.randn(12, 4, 8)),
        lambda: DataLoader(NoisyDataset(), 10, shuffle=True),
        lambda: DataLoader(ConcatDataset([list(torch.arange(60.0)), torch.randn(60)]), 10),
        lambda: DataLoader(table().shuffle(0).with_transform(lambda _: {"x": torch.rand(10)}), 10),
    ],
)
@in_event_loop
async def test_a_restart_accepts_newly_generated_or_augmented_data(
    tmp_path: Path, make_loader: Callable[[], Iterable[Any]]
) -> None:
    rows = await rows_around_restarts(tmp_path, lambda swarm: swarm.batches(make_loader()), 8)
    assert len(rows) == 12


@pytest.mark.parametrize(
    ("offsets", "num_missed", "remedy", "is_refused"),
    [
        ([4], 0, "", True),  # a restart
        ([0, -1], 0, "", True),  # a rollback
        ([4, 2], 0, "next_step", False),
        ([4, 2], 0, "any_order", False),
        ([4, 8], 4, "", False),  # a peer that joins late, and then misses a round
        ([12], 0, "", False),  # a run that was extended
    ],
)
@in_event_loop
async def test_a_loop_without_batches_must_follow_the_run(
    tmp_path: Path, offsets: list[int], num_missed: int, remedy: str, is_refused: bool
) -> None:
    layout = layout_of(one_weight(), tmp_path)
    allow = [remedy] if remedy == "any_order" else []
    async with paired(one_weight(), layout, total_steps=12, allow=allow) as pair:
        with pytest.raises(ConfigError, match="next_step") if is_refused else nullcontext():
            for mark, offset in enumerate(offsets, start=1):
                pace = TrainerSchedule(
                    budget_epochs=1.0, step_offset=offset, num_missed_steps=num_missed
                )
                pair.proxy.set_schedule(replace(pace, num_rounds=mark))
                await in_thread(pair.loop.wait_until, lambda n=mark: pair.loop.num_rounds == n)
                if remedy == "next_step":
                    assert pair.loop.next_step == offset + pair.loop.num_steps
                await in_thread(pair.step)
        assert pair.loop.num_steps == len(offsets) - is_refused


@in_event_loop
async def test_a_call_that_sets_the_length_of_the_run_says_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with paired(one_weight(), layout_of(one_weight(), tmp_path)) as pair:
        await move_to(pair, 0)
        await in_thread(next, pair.loop.batches(range(4)))
    assert "the whole run: 12 steps" in capsys.readouterr().err


@pytest.mark.parametrize("restarts", [(3,), (4, 8), (5, 11)])
@in_event_loop
async def test_calls_with_num_steps_resume_in_the_right_loader(
    tmp_path: Path, restarts: tuple[int, ...]
) -> None:
    def batches_of(swarm: Swarm) -> Iterator[Any]:
        yield from swarm.batches(range(2))
        yield from swarm.batches(range(10, 20), num_steps=2)
        yield from swarm.batches(range(20, 23), num_steps=4)
        yield from swarm.batches(range(30, 40), num_steps=4)

    rows = await rows_around_restarts(tmp_path, batches_of, *restarts)
    assert rows == [0, 1, 10, 11, 20, 21, 22, 20, 30, 31, 32, 33]


@in_event_loop
async def test_num_steps_excludes_the_steps_that_were_rolled_back(tmp_path: Path) -> None:
    async with paired(one_weight(), layout_of(one_weight(), tmp_path)) as pair:
        await move_to(pair, 0)
        batches = pair.loop.batches(range(12), 6, batches_per_step=2)
        await train(pair, batches, 4)
        await move_to(pair, 1)
        assert await train(pair, batches, 5) == list(range(2, 12))
        assert not await in_thread(list, batches)


def one_ahead(batches: Iterator[int]) -> Iterator[int]:
    return (batch for batch, _next in pairwise(batches))


def from_thread(batches: Iterator[int]) -> Iterator[int]:
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(next, batches).result()


@pytest.mark.parametrize("prefetch", [one_ahead, from_thread, list])
@in_event_loop
async def test_a_prefetcher_is_refused_at_the_first_step(
    tmp_path: Path, prefetch: Callable[[Iterator[int]], Iterable[int]]
) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path), total_steps=99) as pair:

        def run() -> None:
            for _ in prefetch(pair.loop.batches(range(99))):
                model(torch.ones(1))
                pair.step()

        await move_to(pair, 0)
        with pytest.raises(ConfigError, match="ahead of its steps"):
            await in_thread(run)
        assert pair.loop.num_steps == 0


@in_event_loop
async def test_an_async_loop_gives_its_sampler_a_new_epoch_in_each_call(tmp_path: Path) -> None:
    loader = DataLoader(range(30), sampler=DistributedSampler(range(30), num_replicas=1, rank=0))
    async with paired(one_weight(), layout_of(one_weight(), tmp_path)) as pair:
        first, second = (list(map(int, pair.loop.batches(loader))) for _ in range(2))
    assert first != second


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


@pytest.mark.parametrize(("total_steps", "first_batch"), [(100, 340), (99, 375), (93, 360)])
@in_event_loop
async def test_a_run_of_format_11_infers_the_position_from_the_total(
    tmp_path: Path, total_steps: int, first_batch: int
) -> None:
    layout = layout_of(one_weight(), tmp_path)
    manifest = tmp_path / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"format": 11}))
    async with paired(one_weight(), layout, total_steps=total_steps) as pair:
        await move_to(pair, 45)
        assert (await rows_of_epochs(pair, 1))[0] == first_batch


def test_stored_positions_are_big_endian_and_indexed_by_step(tmp_path: Path) -> None:
    (tmp_path / "positions").mkdir()
    (tmp_path / "positions" / "name").write_bytes(bytes(8) + bytes.fromhex("0000000000000102"))
    positions = PositionFile(tmp_path, "name", Ranks())
    assert list(map(positions.read, range(3))) == [None, 258, None]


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
    layout = layout_of(one_weight(), tmp_path)
    allow = ["any_order"] if wrap is iter else []
    async with paired(one_weight(), layout, total_steps=15, allow=allow) as pair:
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
    def __init__(self, step: int, *, needs_order: bool) -> None:
        self.step = step
        self.needs_order = needs_order
        self.record: list[tuple[list[int], float]] = []

    def on_train_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        loader = parts["train_dataloader"]
        resume_rows(self.step, args, state, loader, seed=1, needs_order=self.needs_order)
        resume_schedule(self.step, state, parts["lr_scheduler"])

    def on_optimizer_step(self, *_: Any, **parts: Any) -> None:
        self.record.append((parts["model"].rows, parts["optimizer"].param_groups[0]["lr"]))
        parts["model"].rows = []


def steps_from(
    step: int,
    folder: Path,
    checkpoint: int = 0,
    *,
    is_stream: bool = False,
    needs_order: bool = True,
    **arguments: Any,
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
    callback = GoToStep(step, needs_order=needs_order)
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


def test_any_scheduler_is_moved_to_the_resumed_step() -> None:
    scheduler = StepLR(torch.optim.SGD(one_weight().parameters(), lr=1.0), step_size=2, gamma=0.5)
    state = TrainerState()
    resume_schedule(5, state, scheduler)
    assert scheduler.get_last_lr() == [0.25]
    with pytest.raises(ConfigError, match="StepLR is at step 5 and cannot be rewound"):
        resume_schedule(3, state, scheduler)


def test_a_trainer_with_a_stream_is_refused_with_the_line_to_add(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r'islice\(stream, 36\).*strategy="sequential"'):
        steps_from(0, tmp_path, is_stream=True)
    uninterrupted = steps_from(0, tmp_path, is_stream=True, needs_order=False)
    assert len(steps_from(2, tmp_path, is_stream=True, needs_order=False)) == 7
    resumed = steps_from(1, tmp_path, train_sampling_strategy="sequential")
    assert resumed[0] == uninterrupted[1]
