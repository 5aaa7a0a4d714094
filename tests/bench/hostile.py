"""Measures what one hostile trainer of four costs a run, and what the defence costs honest runs.

    python -m tests.bench.hostile [--json] [--keep DIR] [--seeds 3] [--only attacks,crowd,...]

The peers are a `SimulatedSwarm`. The model is small, the other settings are the defaults,
and all peers train all fragments from the first step on. All are members, so nobody is judged.
The model that is scored is the one that `pull` writes: the mean of the last rounds.

Each figure is a held-out loss over that of a baseline, minus 1, as the mean over the seeds:
    worst_over_honest   The worst attack beside three honest peers, and beside a slow crowd
                        in which the attacker claims to be the fastest. The crowd has six slow
                        peers, with and without two fast ones. The baseline is the honest peers.
    clipping_cost       The worst case of four honest peers: with the same text, with a text each,
                        or with batches of 4, 8, 8 and 16. The baseline is `outer.clipping=false`.
    fast_peer_cost      Four honest peers, one of which makes ten times the steps. The baseline is
                        the same.
    allowed_peer_cost   The same after `decentra allow` for that peer.
    three_over_honest   Three hostile peers of eight. The baseline is the five honest peers.
    pace_over_honest    The same if the three also claim to be the fastest, and so set the pace.
"""

import statistics
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from decentra.config import Settings, merge_settings
from decentra.data.domains import read_embedded_domain
from decentra.ids import compute_digest
from decentra.models.evaluate import evaluate
from decentra.simulation.swarm import Learner
from tests.bench.commands import scratch_folder
from tests.bench.measure import (
    describe_machine,
    make_parser,
    print_result,
    report_progress,
    stored,
)
from tests.support.attacks import ATTACKS, Attack
from tests.support.pretraining import DOMAINS, Pretraining
from tests.support.training import WindowSampler

SHAPE = {
    "hidden_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "moe_intermediate_size": 64,
    "num_experts": 2,
}
SEQ_LEN = 64
NUM_ROUNDS = 48
NUM_CROWD_ROUNDS = 24
NUM_QUICK_ROUNDS = 2
CROWD_ATTACKS = ("scaled, false tokens", "reversed, scaled, false tokens")  # the two most harmful
FALSE_SPEEDUP = 1000
NUM_WINDOWS = 128  # of each held-out text
# Maps each group of comparisons to the figure that reports its worst one.
FIGURES = {
    "attacks": "worst_over_honest",
    "crowd": "worst_over_honest",
    "honest": "clipping_cost",
    "fast": "fast_peer_cost",
    "allowed": "allowed_peer_cost",
    "several": "three_over_honest",
    "colluding": "pace_over_honest",
}


@dataclass(frozen=True)
class PeerSetting:
    domain: str | None = None  # None selects all domains
    batch_size: int = 8
    speed: int = 1  # multiplies the steps in a round
    attack: Attack | None = None
    claimed_speedup: float = 1.0
    is_allowed: bool = False
    is_guest: bool = False


@dataclass(frozen=True)
class RunSetting:
    peers: tuple[PeerSetting, ...]
    is_clipped: bool = True
    num_rounds: int = NUM_ROUNDS


@dataclass(frozen=True)
class Comparison:
    group: str
    name: str
    setting: RunSetting
    baseline: RunSetting


Losses = dict[RunSetting, list[float]]  # one for each seed


def make_learner(run: Pretraining, name: str, peer: PeerSetting) -> Learner:
    """A hostile peer trains honestly, and forges only what it sends."""
    domains = DOMAINS if peer.domain is None else [peer.domain]
    texts = [read_embedded_domain(domain).train for domain in domains]
    windows = WindowSampler(texts, SEQ_LEN, run.manifest.seed, name)
    return replace(
        run.learner(windows, peer.batch_size, peer.speed),
        forge=None if peer.attack is None else peer.attack.forge,
        claimed_speedup=peer.claimed_speedup,
        is_allowed=peer.is_allowed,
        is_guest=peer.is_guest,
    )


def make_run(seed: int, num_rounds: int, changes: Settings) -> Pretraining:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    settings = {
        "name": "hostile",
        "seed": seed,
        "model": {"config": SHAPE, "num_experts": SHAPE["num_experts"]},
        "sft": {"max_length": SEQ_LEN},
    }
    return Pretraining(merge_settings(settings, changes), num_rounds)


def mean_loss(run: Pretraining) -> float:
    """Returns the model's mean held-out loss over the four domains, in nats per byte."""
    texts = [read_embedded_domain(domain).held_out for domain in DOMAINS]
    losses = [evaluate(run.model.module, text, SEQ_LEN, max_windows=NUM_WINDOWS) for text in texts]
    return statistics.mean(losses)


def held_out_loss(setting: RunSetting, seed: int) -> float:
    run = make_run(seed, setting.num_rounds, {"outer": {"clipping": setting.is_clipped}})
    peers = {f"peer-{index}": peer for index, peer in enumerate(setting.peers)}
    run.swarm({name: make_learner(run, name, peer) for name, peer in peers.items()}).run()
    return mean_loss(run)


def stored_loss(setting: RunSetting, seed: int, keep: Path) -> float:
    name = compute_digest(repr((setting, seed)).encode())[:12]
    return stored(keep / f"{name}.json", partial(held_out_loss, setting, seed))


def all_comparisons() -> list[Comparison]:
    honest = (PeerSetting(),)
    comparisons = []
    for name, attack in ATTACKS.items():
        attacked = RunSetting(3 * honest + (PeerSetting(attack=attack),))
        comparisons.append(Comparison("attacks", name, attacked, RunSetting(3 * honest)))

    crowds = {
        "six slow": 6 * honest,
        "six slow, two fast": 6 * honest + 2 * (PeerSetting(speed=5),),
    }
    for crowd_name, crowd in crowds.items():
        baseline = RunSetting(crowd, num_rounds=NUM_CROWD_ROUNDS)
        for name in CROWD_ATTACKS:
            attacker = PeerSetting(attack=ATTACKS[name], claimed_speedup=FALSE_SPEEDUP)
            attacked = replace(baseline, peers=(*crowd, attacker))
            comparisons.append(Comparison("crowd", f"{crowd_name}; {name}", attacked, baseline))

    specialists = tuple(PeerSetting(domain) for domain in DOMAINS)
    honest_swarms = {
        "the same text": 4 * honest,
        "a text each": specialists,
        "unequal batches": tuple(PeerSetting(batch_size=size) for size in (4, 8, 8, 16)),
    }
    for name, peers in honest_swarms.items():
        comparisons.append(
            Comparison("honest", name, RunSetting(peers), RunSetting(peers, is_clipped=False))
        )

    fast = RunSetting((PeerSetting(speed=10), *3 * honest), num_rounds=24)
    fast_baseline = replace(fast, is_clipped=False)
    comparisons.append(Comparison("fast", "one ten times as fast", fast, fast_baseline))
    allowed = replace(fast, peers=(PeerSetting(speed=10, is_allowed=True), *3 * honest))
    comparisons.append(Comparison("allowed", "the fast one is allowed", allowed, fast_baseline))

    hostile = (PeerSetting(attack=ATTACKS["reversed, scaled, false tokens"]),)
    attacked = RunSetting(5 * honest + 3 * hostile)
    comparisons.append(Comparison("several", "three of eight", attacked, RunSetting(5 * honest)))
    colluding = (replace(hostile[0], speed=5, claimed_speedup=FALSE_SPEEDUP),)
    attacked = RunSetting(5 * honest + 3 * colluding)
    name = "three of eight, which set the pace"
    comparisons.append(Comparison("colluding", name, attacked, RunSetting(5 * honest)))
    return comparisons


def train_all(
    settings: Iterable[RunSetting], seeds: range, num_jobs: int, is_quick: bool, keep: Path
) -> Losses:
    with ProcessPoolExecutor(num_jobs) as pool:
        futures = {}
        for setting in settings:
            job = replace(setting, num_rounds=NUM_QUICK_ROUNDS) if is_quick else setting
            futures[setting] = [pool.submit(stored_loss, job, seed, keep) for seed in seeds]
        losses = {}
        for setting, futures_by_seed in futures.items():
            losses[setting] = [future.result() for future in futures_by_seed]
            report_progress(f"{len(losses)} of {len(futures)} settings")
    return losses


def summarise(comparison: Comparison, losses: Losses) -> dict[str, Any]:
    pairs = zip(losses[comparison.setting], losses[comparison.baseline], strict=True)
    excesses = [loss / baseline_loss - 1 for loss, baseline_loss in pairs]
    return {
        "group": comparison.group,
        "what": comparison.name,
        "loss": statistics.mean(losses[comparison.setting]),
        "baseline": statistics.mean(losses[comparison.baseline]),
        "over_baseline": statistics.mean(excesses),
        "worst_seed": max(excesses),
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", default=",".join(FIGURES), help="comma-separated groups")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    args = parser.parse_args()

    num_seeds = 1 if args.quick else args.seeds
    groups = args.only.split(",")
    comparisons = [comparison for comparison in all_comparisons() if comparison.group in groups]
    settings = {comparison.setting for comparison in comparisons}
    settings |= {comparison.baseline for comparison in comparisons}
    seeds = range(1, num_seeds + 1)
    with scratch_folder("hostile") as folder:
        losses = train_all(settings, seeds, args.jobs, args.quick, args.keep or folder)
    rows = [summarise(comparison, losses) for comparison in comparisons]

    result: dict[str, Any] = {}
    for figure in FIGURES.values():
        excesses = [row["over_baseline"] for row in rows if FIGURES[row["group"]] == figure]
        result[figure] = max(excesses, default=None)
    result |= {"seeds": num_seeds, "rows": rows, "machine": describe_machine()}
    print_result(result, args.json)


if __name__ == "__main__":
    main()
