"""Modularity, relation by relation, on models trained here: each row is a claim that a stub cannot
pass.

    python -m tests.acceptance.modularity --json [--seeds 1,2,3] [--only TOPIC,...] [--steps 200]

Models are byte-level, two layers of 96, and text is what every installation has. Values are means
over the seeds; a threshold is half the effect that was measured while this was built, or stricter.
A row holds when its relation does.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property
from multiprocessing import get_context
from typing import Any

import torch
from torch import Tensor

from decentra.config import DataSpec
from decentra.data.domains import embedded_domain
from decentra.data.windows import WindowSource
from decentra.hf.pretrained import without_values
from decentra.models.building import read_tensor
from decentra.models.checkpoints import tensor_shapes
from decentra.models.parts import State
from decentra.models.scratch import build_model, make_config
from decentra.tools import evaluate, soup, upcycle
from decentra.tools.evaluate import losses, mean
from tests.training import train

SEQ_LEN = 128
DOMAINS = ("prose", "code", "headers", "math")
DATA = DataSpec(seq_len=SEQ_LEN, bytes_per_domain=300_000, held_out_bytes=16_384)
SHAPE = {
    "vocab_size": 256,
    "hidden_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 24,
    "max_position_embeddings": SEQ_LEN,
}
DENSE = make_config(SHAPE | {"model_type": "qwen3", "intermediate_size": 256})
NUM_WINDOWS = 96


@dataclass(frozen=True)
class Row:
    topic: str
    relation: str
    value: float
    threshold: float
    holds: bool
    seeds: tuple[int, ...]
    per_seed: tuple[float, ...]


def state_of(model: Any) -> State:
    names = tensor_shapes(without_values(model.config))
    return {name: read_tensor(model, name).clone() for name in names}


def model_of(state: State, config: Any) -> Any:
    return evaluate.model_of(config, state.__getitem__)


@dataclass
class Story:
    """What several topics need, made once per seed: texts, and a dense model."""

    seed: int
    steps: int
    say: Callable[[str], None]
    num_windows: int = NUM_WINDOWS  # of held-out text per domain
    train_text: dict[str, bytes] = field(init=False)
    held_out: dict[str, bytes] = field(init=False)

    def __post_init__(self) -> None:
        self.train_text = {d: embedded_domain(d, DATA).train for d in DOMAINS}
        self.held_out = {d: embedded_domain(d, DATA).held_out for d in DOMAINS}

    def loss(self, state: State, config: Any, domains: Sequence[str] = DOMAINS) -> dict[str, float]:
        return losses(
            model_of(state, config),
            {d: self.held_out[d] for d in domains},
            SEQ_LEN,
            self.num_windows,
        )

    def fit(
        self,
        model: Any,
        domains: Sequence[str],
        steps: int,
        key: str,
        lr: float = 2e-3,
        *,
        elastic: bool = False,
    ) -> State:
        train(
            model,
            WindowSource([self.train_text[d] for d in domains], SEQ_LEN, self.seed, key),
            steps,
            lr=lr,
            elastic=elastic,
        )
        return state_of(model)

    @cached_property
    def all_dense(self) -> State:
        """A dense model of everything."""
        self.say("base: dense, all domains")
        return self.fit(build_model(DENSE, self.seed), DOMAINS, 2 * self.steps, "all")


# topic, relation, value, threshold, larger is better
Found = list[tuple[str, str, float, float, bool]]


def exactness(story: Story) -> Found:
    """Upcycling changes nothing at the start but the order in which float32 numbers are added.

    That alone moves the logits by a few units in the last place, more where they are larger. So the
    unit is how far they move when the dense model's neurons stand in reverse order; a mixture
    rounds once more, when it weighs its experts, which at most doubles it.
    """
    tokens = WindowSource([story.train_text["code"]], SEQ_LEN, 0, "exact").next_batch(4)[:, :-1]

    def logits(state: State, config: Any) -> Tensor:
        with torch.inference_mode():
            return model_of(state, config)(tokens).logits

    dense = logits(story.all_dense, DENSE)
    reverse = {
        n: v.flip(1 if n.endswith("down_proj.weight") else 0) if ".mlp." in n else v
        for n, v in story.all_dense.items()
    }
    unit = (logits(reverse, DENSE) - dense).norm()

    def gap(state: State, config: Any, before: Tensor = dense) -> float:
        return float((logits(state, config) - before).norm() / unit)

    up, copies = upcycled([story.all_dense], DENSE, 4)
    return [
        (
            "upcycle",
            "copy: distance of the logits at the start, over that of reordered neurons",
            gap(up, copies),
            2.0,
            False,
        ),
        (
            "upcycle",
            "twice as many copies: the same against the smaller mixture",
            gap(*upcycled([up], copies, 8), logits(up, copies)),
            2.0,
            False,
        ),
    ]


def upcycled(
    states: Sequence[State], config: Any, num_experts: int, *, noise: float = 0.0, seed: int = 0
) -> tuple[State, Any]:
    larger, _ = upcycle.grown(config, num_experts, num_models=len(states), noise=noise)
    read = upcycle.Upcycled([state.__getitem__ for state in states], config, larger, noise, seed)
    return {name: read(name) for name in tensor_shapes(without_values(larger))}, larger


def upcycling(story: Story) -> Found:
    """An upcycled model learns more from the same tokens than the dense one that goes on, and than
    a dense one of the same cost.
    """
    up, config = upcycled([story.all_dense], DENSE, 4, seed=story.seed)
    dense = mean(
        story.loss(
            story.fit(model_of(story.all_dense, DENSE), DOMAINS, story.steps, "go on"), DENSE
        )
    )
    moe = mean(story.loss(story.fit(model_of(up, config), DOMAINS, story.steps, "go on"), config))
    # both chosen: a dense FFN of twice the width and the same FLOPs; noise, so that its halves part
    # as a wide FFN's would
    wide, config = upcycled([story.all_dense], DENSE, 2, noise=0.02, seed=story.seed)
    iso = mean(story.loss(story.fit(model_of(wide, config), DOMAINS, story.steps, "go on"), config))
    return [
        (
            "upcycle",
            f"upcycled over dense after {story.steps} equal steps: loss ratio",
            moe / dense,
            0.995,
            False,
        ),
        ("upcycle", "upcycled over iso-FLOP dense: loss ratio", moe / iso, 1.0, False),
    ]


def soups(story: Story) -> Found:
    """A greedy soup is no worse than its best ingredient, on text that it was not chosen by."""
    ingredients = [
        story.fit(model_of(story.all_dense, DENSE), DOMAINS, story.steps, f"soup {number}", lr=lr)
        for number, lr in enumerate((1e-3, 2e-3, 3e-3))
    ]
    half = {d: t[: len(t) // 2] for d, t in story.held_out.items()}
    other = {d: t[len(t) // 2 :] for d, t in story.held_out.items()}

    def judge(text: dict[str, bytes]) -> Callable[[State], float]:
        return lambda state: mean(
            losses(model_of(state, DENSE), text, SEQ_LEN, story.num_windows // 2)
        )

    chosen = soup.greedy_soup(ingredients, judge(half))
    best = min(judge(other)(s) for s in ingredients)
    return [
        (
            "merge",
            "greedy soup over its best ingredient, separate text: loss ratio",
            judge(other)(chosen.state) / best,
            1.002,
            False,
        ),
        ("merge", "ingredients of the soup", float(len(chosen.ingredients)), 2.0, True),
    ]


def mixture(story: Story) -> Found:
    """More experts for the same cost per token learn more."""
    config = make_config(SHAPE | {"num_experts": 8, "moe_intermediate_size": 128})
    state = story.fit(build_model(config, story.seed), DOMAINS, 2 * story.steps, "all")
    moe = mean(story.loss(state, config))
    dense = mean(story.loss(story.all_dense, DENSE))
    relation = "8 experts, 2 of half the width chosen, over dense at equal steps: loss ratio"
    return [("moe", relation, moe / dense, 1.0, False)]


Topics = Mapping[str, Callable[[Story], Found]]
TOPICS: Topics = {
    "exactness": exactness,
    "upcycling": upcycling,
    "soups": soups,
    "mixture": mixture,
}


Values = list[tuple[tuple[str, str, float, bool], float]]


def run_seed(seed: int, topics: Topics, steps: int, num_windows: int = NUM_WINDOWS) -> Values:
    """All relations of one seed, told on stderr as they come."""
    torch.set_num_threads(1)
    began = time.monotonic()

    def say(line: str) -> None:
        print(
            f"[seed {seed}, {time.monotonic() - began:5.1f} s] {line}", file=sys.stderr, flush=True
        )

    story, found = Story(seed, steps, say, num_windows), []
    for topic, relations in topics.items():
        cpu_s = time.process_time()
        for kind, relation, value, threshold, larger in relations(story):
            found.append(((kind, relation, threshold, larger), value))
            say(
                f"{kind}: {relation}: {value:.4g} ({'at least' if larger else 'at most'} {threshold:g})"
            )
        say(f"{topic}: {time.process_time() - cpu_s:.0f} CPU-s")
    return found


def run(
    seeds: Sequence[int], topics: Topics, steps: int, jobs: int, num_windows: int = NUM_WINDOWS
) -> list[Row]:
    """Seeds side by side in ``jobs`` processes; a row's value is their mean."""
    found: dict[tuple[str, str, float, bool], list[float]] = {}
    if jobs == 1:
        per_seed = [run_seed(seed, topics, steps, num_windows) for seed in seeds]
    else:
        with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
            per_seed = list(pool.map(run_seed, seeds, [topics] * len(seeds), [steps] * len(seeds)))
    for values in per_seed:
        for key, value in values:
            found.setdefault(key, []).append(value)
    rows = []
    for (kind, relation, threshold, larger), values_of in found.items():
        value = statistics.fmean(values_of)
        rows.append(
            Row(
                kind,
                relation,
                value,
                threshold,
                value >= threshold if larger else value <= threshold,
                tuple(seeds),
                tuple(values_of),
            )
        )
    return rows


def main(argv: Sequence[str] | None = None, topics: Topics = TOPICS) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--only", default=",".join(topics), help="topics, separated by commas")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--jobs", type=int, default=2, help="seeds at one time, a core each")
    args = parser.parse_args(argv)
    rows = run(
        [int(seed) for seed in args.seeds.split(",")],
        {name: topics[name] for name in args.only.split(",")},
        args.steps,
        args.jobs,
    )
    for row in rows:
        print(
            f"{'holds ' if row.holds else 'FAILS '} {row.topic:10} {row.relation}: {row.value:.4g} ({row.threshold:g})",
            file=sys.stderr,
        )
    if args.json:
        print(
            json.dumps(
                {
                    "ok": all(r.holds for r in rows),
                    "steps": args.steps,
                    "rows": [vars(r) for r in rows],
                }
            )
        )
    return 0 if all(r.holds for r in rows) else 1


if __name__ == "__main__":
    raise SystemExit(main())
