"""Shows a run's public dataset to a joining user, and asks for consent before reading a URL.

A run can train on a public dataset instead of the peers' own data. The organiser can switch
datasets by starting a new stage, which is a phase of the run with its own budget, learning rate and
dataset. Datasets on the Hugging Face Hub need no consent.
"""

from collections.abc import Sequence

from decentra.errors import ConfigError
from decentra.runtime import activity
lazy from decentra.config import Manifest, PeerConfig
lazy from decentra.config.stages import list_datasets
lazy from decentra.data.public import describe_url_risk, is_earlier_url, locate_current

SWITCH_NOTICE = (
    "the organiser may switch to another dataset on the Hugging Face Hub; this peer then prints "
    "the new dataset's name and reads it. No other URL is contacted without your consent"
)


def confirm_dataset(
    manifest: Manifest, config: PeerConfig, plans: Sequence[bytes] = ()
) -> PeerConfig:
    """Prints the run's dataset, and asks for the user's consent if it is read from a URL.

    Args:
        manifest: The run's immutable configuration.
        config: The peer's settings.
        plans: The serialised settings of each stage after the first.

    Returns:
        The peer's settings, with `dataset` set to the URL if the user has just consented.

    Raises:
        ConfigError: The data options conflict with the run, or the user has not allowed the URL.
    """
    datasets = list_datasets(manifest, plans)
    if not datasets:
        if config.dataset is not None:
            raise ConfigError(
                f"--dataset: run '{manifest.name}' has no public dataset; "
                "pass your own data with --data"
            )
        return config
    if config.data:
        manifest.check_own_data()
        if config.dataset is not None:
            raise ConfigError(
                "--data replaces the run's dataset; pass either --data or --dataset, not both"
            )
        activity.print_line(
            "this peer trains on its --data instead of the run's dataset; the run's status and "
            "model card say so"
        )
        return config

    dataset = datasets[-1]
    activity.print_line(f"dataset {dataset.describe()}")
    activity.print_line(SWITCH_NOTICE)
    needs_consent = config.dataset is None or is_earlier_url(datasets, config.dataset)
    if dataset.is_url and needs_consent and _ask_consent(describe_url_risk(dataset)):
        config = config.model_copy(update={"dataset": dataset.source})
    locate_current(
        datasets, config.dataset, original_dataset=dataset
    )  # fail before loading a model
    return config


def _ask_consent(risk: str) -> bool:
    return activity.confirm(f"{risk}.\nRead from it?")
