"""Loads the outer optimizer of a run, and checks that the run can use it."""

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.deltas.outer.optimizers import (
    OuterOptimizer,
    find_outer_optimizer,
    make_outer_optimizer,
)
from decentra.errors import ConfigError


def load_outer_optimizer(manifest: Manifest) -> OuterOptimizer:
    """Returns the outer optimizer that a manifest specifies.

    Raises:
        ConfigError: If the optimizer is not installed, rejects one of the options, or does not
            support the run's mode.
    """
    rules = resolve(manifest).aggregation
    check_fits_mode(find_outer_optimizer(rules.optimizer), rules.optimizer, manifest)
    return make_outer_optimizer(rules)


def check_fits_mode(kind: type[OuterOptimizer], name: str, manifest: Manifest) -> None:
    """Raises ConfigError if a sync-only optimizer is used in an async run."""
    if kind.is_sync_only and not manifest.is_sync:
        raise ConfigError(
            f"outer.optimizer={name} is only for sync runs; choose --mode sync, "
            "or use mean, nesterov or adaptive_nesterov"
        )
