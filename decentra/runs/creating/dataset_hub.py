"""Lists the Parquet files of a dataset on the Hugging Face Hub, for `init --dataset`.

Requests are anonymous, so that a dataset is accepted only if peers can read it too.
"""

import tempfile
from dataclasses import dataclass
from functools import partial

lazy from datasets import load_dataset_builder
lazy from datasets.exceptions import DatasetNotFoundError
lazy from huggingface_hub import HfApi, RepoFile, errors

from decentra.config.dataset import CONVERTED_BRANCH, CONVERTED_FILE, is_parquet_name
from decentra.data.remote_file import GATED
from decentra.errors import ConfigError, DecentraError, iter_causes
from decentra.hub.download import LISTING_TIMEOUT_S
from decentra.hub.error_mapping import explain_hub_error
from decentra.runtime import activity
from decentra.runtime.outages import Retrier, find_outage, raise_hidden_outages

MAX_PRINTED_CONFIGS = 20

FilesBySplit = dict[str, list[str]]


@dataclass(frozen=True)
class HubListing:
    """The files of one configuration and split.

    Attributes:
        source: The dataset's pinned name, `owner/name@commit`.
        config: The configuration's name.
        names: The file paths in the repository.
        other_splits: The configuration's remaining splits.
    """

    source: str
    config: str
    names: list[str]
    other_splits: list[str]


def list_hub(
    name_and_revision: str, config: str | None, split: str, retrier: Retrier
) -> HubListing:
    """Returns the Parquet files of a Hub dataset. See `list_dataset` for the arguments.

    Raises:
        ConfigError: If the dataset, configuration or split does not exist, is not public, or is not
            stored as Parquet.
    """
    name = name_and_revision.partition("@")[0]
    try:
        source, config, files_by_split = _list_splits(name_and_revision, config, retrier)
    except DecentraError:
        raise
    except Exception as error:  # The Hub client raises many unrelated exception types.
        raise ConfigError(f"--dataset {name_and_revision}: {_explain(error, name)}") from None
    if split not in files_by_split and f"partial-{split}" in files_by_split:
        raise ConfigError(
            f"--dataset {name}: the Hub has converted only the first 5 GB of the split {split}. To "
            f"train on that part, pass --dataset-split partial-{split}; for all rows, upload a "
            "Parquet copy with 'push_to_hub' from the datasets library"
        )
    if split not in files_by_split:
        raise ConfigError(
            f"--dataset-split: {name} has no split {split}; available splits: "
            f"{', '.join(files_by_split)}"
        )
    for file_name in files_by_split[split]:
        if not is_parquet_name(file_name):
            raise ConfigError(
                f"--dataset {name}: expected Parquet files in that repository, got "
                f"{file_name!r:.100}. Use the Hub's conversion with --dataset "
                f"{name}@{CONVERTED_BRANCH}, or upload a Parquet copy with 'push_to_hub' from the "
                "datasets library"
            )
    other_splits = sorted(files_by_split.keys() - {split})
    return HubListing(source, config, files_by_split[split], other_splits)


def _list_splits(
    name_and_revision: str, config: str | None, retrier: Retrier
) -> tuple[str, str, FilesBySplit]:
    """Returns the dataset's pinned name, the name of the configuration, and its files."""
    name, _, revision = name_and_revision.partition("@")
    read_info = partial(HfApi(token=False).dataset_info, timeout=LISTING_TIMEOUT_S)
    info = retrier.call(partial(read_info, name, revision=revision or None))
    if info.gated:
        raise ConfigError(f"--dataset {name}: {GATED}")
    source = f"{info.id}@{info.sha}"
    converted = retrier.call(partial(_list_converted, source)) if revision else {}
    if not converted:
        return source, *retrier.call(partial(_list_with_card, source, config))
    config = _choose_config(name, config, sorted(converted))
    activity.print_line(
        "--dataset: the Hub replaces its conversion when the dataset changes, and peers then stop. "
        "For a long run, upload a Parquet copy with 'push_to_hub' from the datasets library"
    )
    return source, config, converted[config]


@raise_hidden_outages()
def _list_with_card(source: str, config: str | None) -> tuple[str, FilesBySplit]:
    """Returns a configuration's name and files, as the `datasets` library finds them."""
    name, _, commit = source.partition("@")
    # During an outage, the library would fall back to its cache, which does not list the files.
    with tempfile.TemporaryDirectory() as empty_cache:
        builder = load_dataset_builder(
            name, config, revision=commit, token=False, cache_dir=empty_cache
        )
    return builder.config.name, {
        str(split): [url.removeprefix(f"hf://datasets/{source}/") for url in urls]
        for split, urls in (builder.config.data_files or {}).items()
    }


def _list_converted(source: str) -> dict[str, FilesBySplit]:
    """Returns the files of each configuration if the commit is a conversion, or else nothing.

    A conversion has no dataset card, so the `datasets` library would merge its configurations. It
    is recognised by its layout, because the user may name the commit instead of the branch.
    """
    name, _, commit = source.partition("@")
    tree = HfApi(token=False).list_repo_tree(
        name, recursive=True, revision=commit, repo_type="dataset"
    )
    configs: dict[str, FilesBySplit] = {}
    for entry in tree:
        if not isinstance(entry, RepoFile) or entry.path == ".gitattributes":
            continue
        match = CONVERTED_FILE.fullmatch(entry.path)
        if match is None:
            return {}
        configs.setdefault(match["config"], {}).setdefault(match["split"], []).append(entry.path)
    return {
        config: {split: sorted(names) for split, names in splits.items()}
        for config, splits in configs.items()
    }


def _choose_config(name: str, requested: str | None, configs: list[str]) -> str:
    config = requested or (configs[0] if len(configs) == 1 else "default")
    if config in configs:
        return config
    problem = f"has no configuration {requested}" if requested else "has several configurations"
    config_list = ", ".join(configs[:MAX_PRINTED_CONFIGS])
    if len(configs) > MAX_PRINTED_CONFIGS:
        config_list += f" and {len(configs) - MAX_PRINTED_CONFIGS} more"
    raise ConfigError(f"--dataset-config: {name} {problem}; choose one of {config_list}")


def _explain(error: Exception, name: str) -> str:
    """Like `explain_hub_error`, but never advises logging in, which peers do not do."""
    # The `datasets` library drops the cause of this error.
    if isinstance(error, DatasetNotFoundError) and "is a gated dataset" in str(error):
        return GATED
    for cause in iter_causes(error):
        if isinstance(cause, errors.GatedRepoError):
            return GATED
        if isinstance(cause, errors.RepositoryNotFoundError):
            return (
                "the Hugging Face Hub has no such public dataset. Check the name; a private "
                "dataset cannot be used, because peers read a run's dataset without logging in"
            )
    failure = "the dataset's files cannot be listed"
    if isinstance(error, FileNotFoundError) and find_outage(error) is None:
        return f"{failure} ({error!s:.500})"
    return explain_hub_error(error, name, failure, can_log_in=False)
