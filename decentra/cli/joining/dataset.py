"""Shows a run's public dataset to a user who joins, and asks before it is read from a URL."""

from __future__ import annotations

from typing import TYPE_CHECKING

from decentra.errors import ConfigError
from decentra.runtime import activity

if TYPE_CHECKING:
    from decentra.config import Manifest, PeerConfig


def agree_on_dataset(manifest: Manifest, config: PeerConfig) -> PeerConfig:
    """Returns the settings, with the run's URL as `dataset` if the user allows it when asked.

    Raises:
        ConfigError: The settings do not fit the run's data, or the user has not allowed its URL.
    """
    from decentra.data.public import describe_url_risk, locate

    dataset = manifest.dataset
    if dataset is None:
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

    activity.print_line(f"dataset {dataset.describe()}")
    if dataset.is_url and config.dataset is None and _agrees(describe_url_risk(dataset)):
        config = config.model_copy(update={"dataset": dataset.source})
    if config.dataset is None:
        locate(dataset, None)  # refuses a URL before any model is loaded
    return config


def _agrees(risk: str) -> bool:
    return activity.confirm(f"{risk}.\nRead from it?")
