"""What happens to a trainer's weights between two steps, and how its steps are counted."""

import asyncio
import copy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from decentra.deltas.fragments.flatten import flatten, slot_views
from decentra.errors import TrainingError
from decentra.ids import FragmentId, get_experts
from decentra.ipc.messages import TrainerSchedule
from decentra.ipc.trainer_proxy import TrainerProgress, TrainerProxy, TrainerTotals
from decentra.runs.run_dir import RunDir
from decentra.swarm.counting import MAX_SKIPPED_STEPS, TokenCounter
from tests.support.digests import fake_digest
from tests.support.in_process_swarm import (
    DEADLINE_S,
    DENSE,
    InProcessSwarm,
    in_event_loop,
    in_thread,
    joined,
    layout_of,
    one_weight,
    paired,
    snapshot_of,
    wait_until,
)

STATISTICS = FragmentId("statistics/0")


class Mixture(nn.Module):
    """Has four experts in both forms: as numbered modules, and as the rows of a tensor."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(3, 4)
        self.experts = nn.ModuleList(nn.Linear(3, 3) for _ in range(4))
        stacked = nn.ParameterDict({"up": nn.Parameter(torch.randn(4, 3, 3))})
        self.more = nn.ModuleDict({"experts": stacked})


def requires_grad(module: nn.Module) -> set[bool]:
    return {parameter.requires_grad for parameter in module.parameters()}


# Transfers.


@in_event_loop
async def test_shifts_that_are_too_small_for_16_bits_add_up(tmp_path: Path) -> None:
    model = one_weight(torch.bfloat16)
    async with paired(model, layout_of(model, tmp_path)) as pair:
        for _ in range(40):
            pair.put("shift", torch.tensor([1e-3]))
        snapshot = await pair.snapshot()
        assert abs(snapshot.live_N.item() - 1.04) < 1e-6
        assert abs(model.weight.item() - 1.04) < 2**-8


@in_event_loop
async def test_a_shift_changes_only_the_rows_of_its_fragment(tmp_path: Path) -> None:
    model = nn.Linear(1024, 1100, bias=False).bfloat16()
    layout = layout_of(model, tmp_path)
    assert len(layout.fragments) > 1
    before = {"weight": model.weight.detach().float()}

    async with paired(model, layout) as pair:
        pair.put("shift", torch.full((layout[DENSE].num_elements,), 1e-3))
        for fragment in layout.fragments:
            snapshot = await pair.snapshot(fragment.id)
            change_N = snapshot.live_N - flatten(before, fragment)
            expected = 1e-3 if fragment.id == DENSE else 0.0
            assert torch.allclose(change_N, torch.tensor(expected), atol=1e-6)


@in_event_loop
async def test_a_shift_adds_to_a_load_that_the_trainer_has_yet_to_apply(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.put("load", torch.tensor([7.0]))
        pair.put("shift", torch.tensor([1.0]))
        await pair.settle()
        for expected in (9.0, 10.0):
            pair.put("shift", torch.tensor([1.0]))
            await pair.settle()
            snapshot = await pair.snapshot()
            assert snapshot.live_N.item() == model.weight.item() == expected


@pytest.mark.parametrize("updates_per_step", [1, 3])
@in_event_loop
async def test_a_trainer_that_has_updates_to_apply_gives_a_snapshot_after_the_same_step(
    updates_per_step: int, tmp_path: Path
) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.put("shift", torch.tensor([5.0]))
        pair.put("load", torch.tensor([0.0]))
        reading = asyncio.create_task(snapshot_of(pair.proxy, DENSE))
        for _ in range(updates_per_step):
            pair.put("shift", torch.tensor([1.0]))
        await pair.make_slow_step()

        assert reading.done()
        snapshot = reading.result()
        await pair.settle()
        assert snapshot.live_N.item() == model.weight.item() == updates_per_step


@in_event_loop
async def test_a_peer_trains_only_its_own_experts(tmp_path: Path) -> None:
    model = Mixture()
    layout = layout_of(model, tmp_path, experts="experts")
    manifest = RunDir(tmp_path).manifest()
    assert manifest.model.num_experts == 4
    assert manifest.placement.experts_per_peer == 2
    own = [part.id for part in layout.fragments if set(get_experts(part.module)) <= {0, 1}]
    foreign = layout[FragmentId("expert.3/0")]
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1, weight_decay=0.5)

    async with paired(model, layout, optimizer) as pair:
        await pair.proxy.set_trained(frozenset(own))
        loaded_N = flatten(dict(model.named_parameters()), foreign) + 1
        await pair.snapshot()
        pair.step()
        assert requires_grad(model.experts[3]) == {False}
        assert requires_grad(model.experts[0]) == requires_grad(model.router) == {True}

        # Not even weight decay changes a foreign expert.
        pair.put("load", loaded_N, foreign.id)
        await pair.settle()
        await pair.snapshot()
        loaded = {slot.name: values for slot, values in slot_views(loaded_N, foreign)}
        assert torch.equal(model.experts[3].weight, loaded["experts.3.weight"])
        assert (await pair.snapshot(own[-1])).num_tokens > 0

        # An adopted expert is trained once its exact weights have arrived.
        await pair.proxy.set_trained(frozenset(fragment.id for fragment in layout.fragments))
        await pair.snapshot()
        assert not model.experts[3].weight.requires_grad
        for fragment in layout.fragments:
            pair.put("load", torch.zeros(fragment.num_elements), fragment.id)
        await pair.settle()
        assert requires_grad(model) == {True}


@in_event_loop
async def test_a_load_repairs_a_diverged_model_and_variances_stay_valid(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    layout = layout_of(model, tmp_path)
    async with paired(model, layout, torch.optim.AdamW(model.parameters(), lr=1e-3)) as pair:
        with torch.no_grad():
            model[0].weight.fill_(torch.nan)
        pair.step()
        pair.put("load", torch.ones(layout[DENSE].num_elements))
        pair.put("shift", torch.full((8,), -2.0), STATISTICS)
        await pair.snapshot(STATISTICS)
        pair.step()
        assert all(parameter.isfinite().all() for parameter in model.parameters())
        assert model[1].running_mean.tolist() == [-2.0] * 4
        assert model[1].running_var.tolist() == [0.0] * 4


# Evaluation.


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@in_event_loop
async def test_a_trainer_evaluates_the_runs_weights_and_goes_on_with_its_own(
    dtype: torch.dtype, tmp_path: Path
) -> None:
    model = one_weight(dtype)
    event_loop = asyncio.get_running_loop()
    async with paired(model, layout_of(model, tmp_path)) as pair:

        async def send_update() -> None:
            pair.put("shift", torch.tensor([0.25]))

        def evaluate_during_an_update() -> float:
            asyncio.run_coroutine_threadsafe(send_update(), event_loop).result(DEADLINE_S)
            return model.weight.item()

        pair.loop.make_evaluation_due()
        measuring = in_thread(pair.loop.evaluate, evaluate_during_an_update)
        await pair.proxy.evaluation_requested.wait()
        await pair.show(7.0)
        await measuring
        assert pair.loop.evaluations.loss == 7.0
        assert model.weight.item() == 1.0

        snapshot = await pair.snapshot()
        assert snapshot.live_N.item() == 1.25, "the update is applied afterwards"
        assert pair.proxy.totals.held_out_losses == (7.0, None), "these are no initial weights"
        assert (
            pair.loop.evaluations.curve == [(pair.proxy.totals.held_out_round, 7.0)] == [(3, 7.0)]
        )
        await in_thread(pair.loop.evaluate, lambda: pytest.fail("it evaluates again at once"))


@in_event_loop
async def test_the_first_evaluation_is_of_the_initial_weights(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        measuring = in_thread(pair.loop.evaluate, model.weight.item)
        await pair.proxy.evaluation_requested.wait()
        assert pair.proxy.wants_initial_weights
        await pair.show(7.0)
        await measuring
        assert (pair.loop.evaluations.initial_loss, pair.loop.evaluations.loss) == (7.0, None)
        assert model.weight.item() == 1.0


@in_event_loop
async def test_a_peer_that_rejoins_an_ending_run_can_evaluate_both_ends(tmp_path: Path) -> None:
    def evaluate_initial_weights() -> None:
        assert not pair.loop._session.serve_until(lambda: False)
        with pair.loop.evaluations.initial_weights():
            pass

    model = one_weight()
    async with paired(model, layout_of(model, tmp_path), total_steps=4) as pair:
        last = fake_digest("last")
        pair.proxy.set_schedule(
            TrainerSchedule(budget_epochs=1, num_rounds=2, weights_to_validate=last, end_reason="x")
        )
        measuring = in_thread(evaluate_initial_weights)
        await pair.proxy.evaluation_requested.wait()
        await pair.show(7.0)
        await wait_until(lambda: measuring.done() or pair.proxy.is_finished)
        assert not pair.proxy.is_finished
        assert pair.loop.evaluations.is_due


@in_event_loop
async def test_an_evaluation_does_not_lower_the_throughput(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("decentra.ipc.trainer_proxy.time", clock)

    def evaluate_for_a_minute() -> float:
        clock.now_s += 60
        return 1.0

    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.loop.make_evaluation_due()
        measuring = in_thread(pair.loop.evaluate, evaluate_for_a_minute)
        await pair.proxy.evaluation_requested.wait()
        await pair.show(7.0)
        await measuring
        clock.now_s += 5
        num_tokens = (await pair.step_until(next_report(pair.proxy))).num_tokens
        assert pair.proxy.totals.tokens_per_s == num_tokens / 5 > 0


async def next_report(proxy: TrainerProxy) -> TrainerTotals:
    reports = asyncio.Queue[TrainerTotals]()
    proxy.set_step_callback(lambda: reports.put_nowait(proxy.totals))
    return await reports.get()


@in_event_loop
async def test_an_evaluation_overwrites_no_update_that_is_on_its_way(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.loop.make_evaluation_due()
        measuring = in_thread(pair.loop.evaluate, model.weight.item)
        await pair.proxy.evaluation_requested.wait()
        pair.put("shift", torch.tensor([0.25]))
        pair.put("shift", torch.tensor([0.5]))
        await pair.show(7.0)
        await measuring

        assert pair.loop.evaluations.loss == 7.0
        assert model.weight.item() == 1.75


@in_event_loop
async def test_the_runs_weights_may_arrive_while_a_large_model_is_on_hold(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentra.deltas.fragments.layout.LARGE_MODEL_ELEMENTS", 0)
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair, asyncio.timeout(DEADLINE_S):
        assert pair.proxy.holds_steps
        pair.loop.make_evaluation_due()
        measuring = in_thread(pair.loop.evaluate, model.weight.item)
        await pair.proxy.evaluation_requested.wait()
        async with pair.proxy.exchanging():
            showing = asyncio.create_task(pair.show(7.0))
            await wait_until(lambda: model.weight.item() == 7.0)
        await showing
        await measuring
        assert pair.loop.evaluations.loss == 7.0


# Counting.


@in_event_loop
async def test_a_step_counts_the_tokens_that_the_model_trained_on(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Embedding(9, 2), nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def accumulate_evaluate_and_step() -> None:
        for shape in ((3, 5), (1, 4)):
            model(torch.ones(shape, dtype=torch.int64)).sum().backward()
        with torch.no_grad():
            model.eval()(torch.zeros(50, 50, dtype=torch.int64))
        model.train()
        optimizer.step()

    async with paired(model, layout_of(model, tmp_path), optimizer) as pair:
        await in_thread(accumulate_evaluate_and_step)
        snapshot = await pair.snapshot()
        num_idle_steps = snapshot.taken.num_steps - 1  # each counts one token
        assert snapshot.num_tokens == 3 * 5 + 4 + num_idle_steps
        # The hook does not keep users from copying the model, as for an average of its weights.
        copy.deepcopy(model)(torch.zeros(2, 2, dtype=torch.int64))


def test_padding_is_not_counted() -> None:
    counter = TokenCounter()
    batch = {
        "input_ids": torch.zeros(2, 8, dtype=torch.int64),
        "attention_mask": torch.tensor([[1] * 8, [1] * 3 + [0] * 5]),
    }
    counter(nn.Identity(), (), batch)
    assert counter.num_tokens == 11


@in_event_loop
async def test_steps_through_a_grad_scaler_are_counted(tmp_path: Path) -> None:
    model = nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scaler = torch.amp.GradScaler("cpu")

    def scaled_step() -> None:
        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = model(torch.ones(2, 4)).sum()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    async with paired(model, layout_of(model, tmp_path), optimizer) as pair:
        pair.step = scaled_step
        snapshot = await pair.snapshot()
        assert snapshot.taken.num_steps > 0
        assert snapshot.num_tokens == 2 * snapshot.taken.num_steps


@pytest.mark.parametrize("is_fused", [True, False])
@in_event_loop
async def test_overflows_do_not_count_and_endless_ones_pause_the_loop(
    tmp_path: Path, is_fused: bool
) -> None:
    model = one_weight()
    optimizer = torch.optim.AdamW(model.parameters(), fused=is_fused)
    scaler = torch.amp.GradScaler("cpu")

    async with paired(model, layout_of(model, tmp_path), optimizer) as pair:

        def train(inputs: list[float]) -> None:
            for value in pair.loop.batches(inputs, num_steps=20):
                scaler.scale(model(torch.tensor([value]))).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()

        await in_thread(train, [torch.inf, torch.inf, 1.0])
        assert optimizer.state[model.weight]["step"] == pair.loop.num_steps == 20
        if not is_fused:  # A `GradScaler` never calls this optimizer, so no step is seen at all.
            with pytest.raises(TrainingError, match="overflow in fp16"):
                await in_thread(train, [torch.inf])
            return
        training = in_thread(train, [torch.inf])
        await wait_until(lambda: pair.proxy.totals.num_overflow_reports)
        await pair.proxy.settle()  # The paused loop still serves requests.
        assert (pair.proxy.totals.num_overflow_reports, pair.loop.num_steps) == (1, 20)
        pair.loop.stop()
        await training


@in_event_loop
async def test_an_explicit_step_that_has_overflowed_does_not_count(tmp_path: Path) -> None:
    model = one_weight()
    optimizer = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler("cpu")
    swarm = InProcessSwarm("", model, [optimizer], scaler=scaler)

    def train() -> None:
        for value in (torch.inf, 1.0, torch.inf, torch.inf, 1.0):
            scaler.scale(model(torch.tensor([value]))).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            swarm.step()

    async with joined(swarm, layout_of(model, tmp_path)):
        await in_thread(train)
    assert swarm.num_steps == 2


@pytest.mark.parametrize("is_passed", [True, False])
@in_event_loop
async def test_a_loop_resumes_with_a_usable_loss_scale_or_not_at_all(
    tmp_path: Path, is_passed: bool
) -> None:
    model = one_weight()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler("cpu")
    options = {"scaler": scaler} if is_passed else {}

    def train() -> None:
        for value in [torch.inf] * MAX_SKIPPED_STEPS + [1.0]:
            scaler.scale(model(torch.tensor([value]))).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()

    async with paired(model, layout_of(model, tmp_path), optimizer, **options) as pair:
        training = in_thread(train)
        await wait_until(lambda: pair.proxy.totals.num_overflow_reports)
        pair.proxy.set_step_limit(None)
        if is_passed:
            await training
            assert (pair.loop.num_steps, scaler.get_scale()) == (1, 2.0**15)
        else:
            with pytest.raises(TrainingError, match="scaler=scaler"):
                await training


@in_event_loop
async def test_a_new_sidecar_knows_the_tokens_that_were_trained_before(tmp_path: Path) -> None:
    """Otherwise its first delta would claim them again."""
    model = one_weight()
    loop = InProcessSwarm("", model)
    loop._counter.num_steps = 1000
    loop._counter.num_tokens = 512_000
    async with joined(loop, layout_of(model, tmp_path)) as proxy:
        assert proxy.get_progress(DENSE) == TrainerProgress(1000, (512_000,))
