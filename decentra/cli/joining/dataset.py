"""Shows a run's public dataset to a user who joins, and asks before it is read from a URL."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from decentra.errors import ConfigError
from decentra.runtime import activity

if TYPE_CHECKING:
    from decentra.config import Manifest, PeerConfig

SWITCH_NOTICE = (
    "the organiser may switch to another dataset on the Hugging Face Hub; this peer then prints "
    "its name and reads it. It contacts no other URL without your consent"
)


def agree_on_dataset(
    manifest: Manifest, config: PeerConfig, plans: Sequence[bytes] = ()
) -> PeerConfig:
    """Returns the settings, with the run's URL as `dataset` if the user allows it when asked.

    Args:
        manifest: The run.
        config: The peer's settings.
        plans: The encoded plans of the run's later stages.

    Raises:
        ConfigError: The settings do not fit the run's data, or the user has not allowed its URL.
    """
    from decentra.config.stages import datasets_of
    from decentra.data.public import describe_url_risk, is_earlier_url, locate_present

    datasets = datasets_of(manifest, plans)
    if not datasets:
        if config.dataset is not None:
            raise ConfigError(
                f"--dataset: run '{manifest.name}' has no public dataset; "
                "give data of your own with --data"
            )
        return config
    if config.data:
        if config.dataset is not None:
            raise ConfigError("--data replaces the run's dataset; leave out --data or --dataset")
        activity.print_line("this peer trains on its --data instead of the run's dataset")
        return config

    dataset = datasets[-1]
    activity.print_line(f"dataset {dataset.describe()}")
    activity.print_line(SWITCH_NOTICE)
    lacks_consent = config.dataset is None or is_earlier_url(datasets, config.dataset)
    if dataset.is_url and lacks_consent and _agrees(describe_url_risk(dataset)):
        config = config.model_copy(update={"dataset": dataset.source})
    locate_present(datasets, config.dataset, chosen_for=dataset)  # before any model is loaded
    return config


def _agrees(risk: str) -> bool:
    return activity.confirm(f"{risk}.\nRead from it?")
