"""The checks of a training loop that `Swarm(..., allow=[...])` can switch off."""

from collections.abc import Collection
from typing import Literal, get_args

from decentra.errors import ConfigError

Allowance = Literal[
    "any_order", "different_layers", "different_tokenizer", "unshared_changes", "weight_copies"
]


def parse_allowances(allow: Allowance | Collection[Allowance]) -> frozenset[Allowance]:
    """Returns the names as a set, and raises ConfigError if one of them is unknown."""
    names = [allow] if isinstance(allow, str) or not isinstance(allow, Collection) else allow
    for name in names:
        if name not in get_args(Allowance):
            raise ConfigError(f"allow: expected any of {list(get_args(Allowance))}, got {name!r}")
    return frozenset(names)


def format_allow_argument(name: Allowance) -> str:
    """Returns the call that switches a check off, for error messages."""
    return f'Swarm(..., allow=["{name}"])'
