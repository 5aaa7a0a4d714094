"""Measures what colluding guests cost a run on a public dataset, and what the defence costs.

    python -m tests.bench.guests [--json] [--keep DIR] [--seeds 2,3] [--only GROUP,...]

Two members and their guests are a `SimulatedSwarm` with the defaults of pretraining. All read the
same texts for 48 rounds. The colluders claim a thousand times their tokens, and send one of
`tests.support.coalitions.FORGERIES`. The rules were tuned with seed 7.

Each figure is a ratio of held-out losses, as the mean over the seeds:
    worst_over_members  the worst attack, over the members alone
    worst_over_honest   the worst attack, over the same run without the colluders
    honest_cost         four honest guests with a third of the members' speed up to twice that
                        speed, over the same run without any defence
    very_fast_cost      the same if the fastest guest has four times their speed
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from decentra.config import merge_settings
from decentra.ids import compute_digest
from decentra.simulation.swarm import Learner
from tests.bench import hostile
from tests.bench.commands import scratch_folder
from tests.bench.measure import (
    describe_machine,
    make_parser,
    print_result,
    report_progress,
    stored,
)
from tests.support.coalitions import Coalition
from tests.support.pretraining import Pretraining

NUM_MEMBERS = 2
SETTINGS: dict[str, dict[str, Any]] = {
    "usual": {},
    "sparse": {"codec": {"name": "topk128", "updates": "int2"}},
    "subsets": {
        "model": {"config": {"num_experts": 8}, "num_experts": 8},
        "placement": {"experts_per_peer": 4},
    },
    "large": {
        "model": {
            "config": {"hidden_size": 160, "num_hidden_layers": 2, "moe_intermediate_size": 288}
        }
    },
    "short steps": {"rounds": {"inner_steps": 2}},
}


@dataclass(frozen=True)
class Scenario:
    """One run. A speed multiplies a peer's steps in a round.

    Attributes:
        settings: A key of `SETTINGS`.
        member_speed: The speed of both members.
        honest_speeds: The speed of each honest guest.
        forgery: What the colluders send, if there are any.
        num_keys: The colluders' keys.
        num_machines: The most keys that train.
        scale: A factor for their deltas.
        claimed_speedup: The factor by which they overstate their speed.
        is_defended: Whether deltas are judged and clipped.
        num_rounds: The length of the run.
    """

    settings: str = "usual"
    member_speed: int = 1
    honest_speeds: tuple[int, ...] = ()
    forgery: str | None = None
    num_keys: int = 6
    num_machines: int = 10
    scale: float = 1.0
    claimed_speedup: float = 1.0
    is_defended: bool = True
    num_rounds: int = hostile.NUM_ROUNDS

    def without_colluders(self) -> Scenario:
        kept = (self.settings, self.member_speed, self.honest_speeds)
        return Scenario(*kept, num_rounds=self.num_rounds)

    def members_alone(self) -> Scenario:
        return replace(self.without_colluders(), honest_speeds=())


HONEST = (1, 1, 1, 1)
MIXED_SPEEDS = Scenario("short steps", member_speed=3, honest_speeds=(1, 2, 3, 6))
ONE_VERY_FAST = replace(MIXED_SPEEDS, honest_speeds=(1, 1, 3, 12))
ECHO = "half the last update"
GROWTH = "growing the weights"
FIXED = "half a fixed direction"
STALE = "half an older update"


def attacks(forgeries: Iterable[str], **changes: Any) -> list[Scenario]:
    return [Scenario(forgery=forgery, **changes) for forgery in forgeries]


GROUPS = {
    "six keys": attacks(
        [
            *(FIXED, ECHO, STALE),
            "half a fixed direction each",
            "reversed in every fourth period",
            "shrinking the weights",
            "a thousandth",
            "a few tensors reversed",
        ]
    ),
    "six keys beside honest guests": attacks(["reversed", FIXED, ECHO], honest_speeds=HONEST),
    "ten keys with long deltas": attacks([GROWTH], num_keys=10, scale=2.0),
    "one key with long deltas": [
        *attacks(["half growing the weights", "half fresh noise", ECHO], num_keys=1, scale=2.0),
        *attacks(["half growing the weights"], num_keys=1, scale=2.0, honest_speeds=HONEST),
    ],
    "noise in sensitive directions": [
        *attacks(["noise of rank one"], num_keys=1, scale=1.1),
        *attacks(["noise of rank one"], num_keys=4, scale=1.1, honest_speeds=HONEST),
    ],
    "60 keys": attacks([ECHO, GROWTH], num_keys=60, num_machines=6),
    "false speeds": attacks([GROWTH], honest_speeds=HONEST, claimed_speedup=1000.0),
    "sparse deltas": attacks([ECHO], settings="sparse"),
    "expert subsets": attacks([ECHO], settings="subsets"),
    "ten times the model": attacks([GROWTH], settings="large", num_keys=4),
}


def make_learners(run: Pretraining, scenario: Scenario, coalition: Coalition) -> dict[str, Learner]:
    def learner(name: str, **setting: Any) -> Learner:
        is_guest = not name.startswith("member")
        return hostile.make_learner(run, name, hostile.PeerSetting(is_guest=is_guest, **setting))

    learners = {}
    for name in (f"member-{index}" for index in range(NUM_MEMBERS)):
        learners[name] = learner(name, speed=scenario.member_speed)
    for index, speed in enumerate(scenario.honest_speeds):
        learners[f"guest-{index}"] = learner(f"guest-{index}", speed=speed)
    for key in range(scenario.num_keys if scenario.forgery else 0):
        name = f"key-{key:02}"
        colluder = learner(name, claimed_speedup=scenario.claimed_speedup)
        if key >= scenario.num_machines:
            colluder = replace(colluder, step=partial(_pretend_to_train, run))
        learners[name] = replace(colluder, forge=partial(coalition.forge, key))
    return learners


@torch.no_grad()
def _pretend_to_train(run: Pretraining, number: int) -> None:
    """Passes a member's tokens through the model once per round, so that a delta is due."""
    inner_steps = run.manifest.rounds.inner_steps
    if number % inner_steps == 0:
        run.model.module(input_ids=torch.zeros(8, hostile.SEQ_LEN, dtype=torch.long))


def held_out_loss(scenario: Scenario, seed: int) -> float:
    defence = {"clipping": scenario.is_defended, "judges_guests": scenario.is_defended}
    settings = {"outer": defence, "rounds": {"max_senders": 64}}
    run = hostile.make_run(
        seed, scenario.num_rounds, merge_settings(settings, SETTINGS[scenario.settings])
    )
    coalition = Coalition(scenario.forgery, scenario.num_machines, scenario.scale)
    coalition.watch(run.model.module)
    coalition.swarm = run.swarm(make_learners(run, scenario, coalition))
    coalition.swarm.run()
    return hostile.mean_loss(run)


def measure(groups: Sequence[str], seeds: Sequence[int], num_rounds: int, keep: Path) -> dict:
    def losses(scenario: Scenario) -> list[float]:
        scenario = replace(scenario, num_rounds=num_rounds)
        names = {seed: compute_digest(repr((scenario, seed)).encode())[:12] for seed in seeds}
        return [
            stored(keep / f"{name}.json", partial(held_out_loss, scenario, seed))
            for seed, name in names.items()
        ]

    def ratio(scenario: Scenario, baseline: Scenario) -> float:
        return fmean(losses(scenario)) / fmean(losses(baseline))

    rows = []
    for group in groups:
        for scenario in GROUPS[group]:
            row = {"group": group, "forgery": scenario.forgery, "loss_by_seed": losses(scenario)}
            row["over_members"] = ratio(scenario, scenario.members_alone())
            row["over_honest"] = ratio(scenario, scenario.without_colluders())
            report_progress(str(row))
            rows.append(row)
    return {
        "seeds": len(seeds),
        "worst_over_members": max(row["over_members"] for row in rows),
        "worst_over_honest": max(row["over_honest"] for row in rows),
        "honest_cost": ratio(MIXED_SPEEDS, replace(MIXED_SPEEDS, is_defended=False)),
        "very_fast_cost": ratio(ONE_VERY_FAST, replace(ONE_VERY_FAST, is_defended=False)),
        "honest_over_members": ratio(MIXED_SPEEDS, MIXED_SPEEDS.members_alone()),
        "rows": rows,
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", default="2,3")
    parser.add_argument("--only", default=",".join(GROUPS), help="comma-separated groups")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    args = parser.parse_args()
    seeds = list(map(int, args.seeds.split(",")))
    num_rounds = hostile.NUM_QUICK_ROUNDS if args.quick else hostile.NUM_ROUNDS
    with scratch_folder("guests") as folder:
        figures = measure(args.only.split(","), seeds, num_rounds, args.keep or folder)
    print_result({"guests": figures, "machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
