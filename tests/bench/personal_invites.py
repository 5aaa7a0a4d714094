"""Measures the members' bounds, for honest peers, mistakes and attacks.

    python -m tests.bench.personal_invites [--json]

Simulated peers train a small classifier in a synchronous run. Each figure is the first peer's
accuracy in percent, as the mean of seeds 0 to 2. The bounds were tuned on seeds 100 to 103.
`personal` is for members, and `multi_use` for guests, whom such a run cannot judge.
"""

from dataclasses import replace

from tests.bench.measure import make_parser, print_result
from tests.support.attacks import Attack
from tests.support.classifier_group import ALL, HIGH, LOW, Group

# With SGD, the high rate gives non-finite weights, which a peer never sends.
PAIR = Group([ALL] * 2, [300] * 2, uses_adam=True)
BESIDE_LARGE = Group([HIGH, HIGH, LOW], [300, 300, 3000])
GROUPS = {
    "other_classes": Group([HIGH, LOW, LOW], [300] * 3),
    "other_classes_converged": Group([HIGH, LOW, LOW], [3000] * 3),
    "beside_large": BESIDE_LARGE,
    "beside_large_unclipped": replace(BESIDE_LARGE, is_clipped=False),
    "same_classes": Group([ALL] * 3, [300] * 3),
    "reversed": Group([ALL] * 4, [300] * 4, attack=Attack("reversed")),
    "reversed_3": Group([ALL] * 4, [300] * 4, attack=Attack("reversed", scale=3)),
    "reversed_10": Group([ALL] * 4, [300] * 4, attack=Attack("reversed", scale=10)),
    "reversed_100": Group([ALL] * 4, [300] * 4, attack=Attack("reversed", scale=100)),
    "noise_100": Group([ALL] * 4, [300] * 4, attack=Attack("random", scale=100)),
    "pair": PAIR,
    "pair_high_lr": replace(PAIR, lr_factor=100),
    "pair_low_lr": replace(PAIR, lr_factor=0.01),
}


def accuracy_of_first_peer(group: Group) -> int:
    return round(group.all_accuracies()[:, 0].mean().item())


def main() -> None:
    args = make_parser(__doc__).parse_args()
    figures = {
        name: {
            "personal": accuracy_of_first_peer(group),
            "multi_use": accuracy_of_first_peer(replace(group, are_guests=True)),
        }
        for name, group in GROUPS.items()
    }
    print_result(figures, args.json)


if __name__ == "__main__":
    main()
