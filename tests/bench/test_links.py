"""Tests that the benchmark `links` trains as the product does, and that its figures are fair."""

import json
from itertools import islice
from pathlib import Path

import pytest
import torch
from torch.nn.utils import get_total_norm

from decentra.deltas.fragments.flatten import flatten
from decentra.simulation import recipe
from decentra.train.rows.order import shuffled_rows
from tests.bench import links
from tests.bench.links_search import parse_arm
from tests.bench.links_trial import LENGTH, TUNING_SEED, Arm, create_run
from tests.bench.pretraining_trial import OPTIONS
from tests.bench.small_moe import SmallMoe, SmallTrainer
from tests.support.chats import write_jsonl

NUM_STEPS = 4
BATCH_SIZE = 4


@pytest.mark.slow
def test_its_steps_change_each_tensor_as_a_peers_steps_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)  # saves a minute
    monkeypatch.setattr("decentra.models.muon.iteration_dtype", lambda device: torch.float32)
    arm = Arm(num_peers=1, inner_steps=NUM_STEPS, num_steps=NUM_STEPS, init="--sft warmup_steps=2")
    run_dir = create_run(tmp_path / "run", arm)
    text = Path(json.__file__).read_text()[: 64 * LENGTH - 1]  # an end token completes the last row
    with recipe.open_run(run_dir.root) as run:
        file = write_jsonl(tmp_path / "rows.jsonl", [{"text": text}])
        rows = {"peer": run.prepare_rows([file], {}).train}
        trainer = recipe.make_shared_trainer(run, rows, OPTIONS)
        experiment = recipe.make_experiment(run_dir, trainer, rows, {})
        experiment.model.load(experiment.initial_weights)
        learner = experiment.make_learner(["peer"], 0)
        losses = [learner.step(number) for number in range(NUM_STEPS)]

    layout = experiment.model.layout
    model = SmallMoe(trainer.model, layout, torch.float32)
    expected_N = flatten(dict(trainer.model.named_parameters()), model.whole)
    model.load(experiment.initial_weights)
    initial_N = model.weights_N.clone()
    stream = islice(shuffled_rows(rows["peer"], 0, first_row=0), NUM_STEPS * BATCH_SIZE)
    tokens = torch.tensor([row["input_ids"] for row in stream], dtype=torch.uint8)
    tokens = tokens.view(NUM_STEPS, BATCH_SIZE, LENGTH)
    small = SmallTrainer(model, tokens, experiment.manifest.sft, experiment.manifest.inner)
    assert list(map(small.step, range(NUM_STEPS))) == pytest.approx(losses, rel=1e-5)
    for slot in model.whole.slots:
        span = slice(slot.offset, slot.offset + slot.size)
        error = (model.weights_N[span] - expected_N[span]).norm()
        assert error < 1e-3 * (expected_N[span] - initial_N[span]).norm(), slot.name

    # Muon amplifies rounding errors in a gradient of low rank, so bf16 is compared before it.
    rounded = SmallMoe(trainer.model, layout, torch.bfloat16)
    rounded.weights_N.copy_(model.weights_N)
    (loss, exact), (rounded_loss, gradients) = (
        each.backpropagate(tokens[0]) for each in (model, rounded)
    )
    assert rounded_loss == pytest.approx(loss, rel=1e-3)
    errors = [gradients[kind] - exact[kind] for kind in exact]
    assert 0 < get_total_norm(errors) < 0.05 * get_total_norm(exact.values())


@pytest.mark.parametrize(("loss", "speedup"), [(2.5, 1), (2.0, 1), (1.5, 2), (1.0, 4), (0.5, 4)])
def test_a_speedup_is_interpolated_over_the_log_of_the_steps(loss: float, speedup: float) -> None:
    assert links.speedup_of(loss, {1000: 2.0, 4000: 1.0}) == pytest.approx(speedup)


def test_the_summary_compares_with_the_best_rival_on_the_worst_link() -> None:
    def row(speedup: float, num_seeds: int = 2) -> dict[str, object]:
        return {"speedup": speedup, "loss_by_seed": [1.0] * num_seeds}

    slow = {"decentra": row(2), "first": row(1), "second": row(4)}
    fast = {"decentra": row(6, 3), "first": row(3), "second": row(2, 1)}
    figures = links.summarise([slow, fast])
    assert figures == {"seeds": 2, "worst_over_best_rival": 0.5, "fast_speedup": 6}


@pytest.mark.parametrize("key", ["up_bytes_per_step", "down_bytes_per_step"])
def test_a_rival_beyond_its_budget_ends_the_benchmark(key: str) -> None:
    own = {"arm": "", "up_bytes_per_step": 100, "down_bytes_per_step": 400}
    links.check_budget(own, own)
    with pytest.raises(SystemExit, match=key):
        links.check_budget(own | {key: 2 * own[key]}, own)


def test_each_arm_of_the_search_can_be_run_again_with_the_tuning_seed() -> None:
    lines = Path(links.__file__).with_name("links_search.txt").read_text().splitlines()
    texts = [" ".join(line.split()[3:]) for line in lines if not line.startswith("#")]
    assert texts == [str(parse_arm(text)) for text in texts]
    assert {parse_arm(text).seed for text in texts} == {TUNING_SEED}
