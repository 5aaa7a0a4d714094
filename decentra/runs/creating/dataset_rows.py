"""Downloads the validation split of a public dataset, or checks a sample of its rows.

When a run is created, the held-out (validation) rows of its dataset are downloaded and stored with
the run. If the organiser later switches to another dataset for a new training stage, no further
rows are held out. Only a small sample is downloaded, to check that the dataset can be trained on.
"""

import secrets
from contextlib import closing

from decentra.config import DatasetSpec, Manifest
from decentra.config.dataset import NUM_SEEDS
from decentra.config.formats import Feature
from decentra.data.held_out import encode_held_out
from decentra.data.normalize import DataRow
from decentra.data.public import DatasetReader, locate, sample_ranges
from decentra.errors import ConfigError, DataError
from decentra.runs.chats import check_allows_chats
from decentra.runtime import activity


def _open(dataset: DatasetSpec) -> closing[DatasetReader]:
    user_choice = dataset.source if dataset.is_url else None
    return closing(DatasetReader(dataset, locate(dataset, user_choice)))


@activity.step("downloading the held-out rows")
def read_held_out_file(dataset: DatasetSpec) -> bytes:
    """Downloads the held-out rows of a run's first dataset and returns them serialized.

    Raises:
        DataError: If the rows cannot be downloaded, or no sampled row is usable for training.
    """
    if not dataset.held_out_rows:
        return encode_held_out([])
    with _open(dataset) as reader:
        rows = reader.read_all(dataset.held_out_rows)
        if not _has_usable(rows):
            _sample_until_usable(reader)
    return encode_held_out(rows)


@activity.step("checking a sample of the dataset")
def prepare_later_dataset(dataset_spec: DatasetSpec, manifest: Manifest) -> DatasetSpec:
    """Validates a dataset for a later stage, and returns it with a new seed and no held-out rows.

    Raises:
        ConfigError: If the run does not allow the dataset's chats, or cannot record its options.
        DataError: If the rows cannot be downloaded, or no sampled row is usable for training.
    """
    columns = dataset_spec.column_map
    if (
        columns
        and columns.has_options
        and (reason := manifest.describe_missing(Feature.ROW_OPTIONS))
    ):
        raise ConfigError(f"{reason}. Omit ignore, nulls and bad_rows")
    changes = {"seed": secrets.randbelow(NUM_SEEDS), "num_held_out_rows": 0}
    dataset = DatasetSpec.model_validate(dataset_spec.model_dump() | changes)
    with _open(dataset) as reader:
        try:
            rows = _sample_until_usable(reader)
        except DataError as error:
            raise DataError(f"{error}. The run continues unchanged") from None
    if any(row.is_chat for row in rows):
        check_allows_chats(manifest)
    return dataset


def _has_usable(rows: list[DataRow]) -> bool:
    return any(row.skip_reason is None for row in rows)


def _sample_until_usable(reader: DatasetReader) -> list[DataRow]:
    """Returns the first sample of rows that has a usable one, or raises DataError."""
    for numbers in sample_ranges(reader.dataset):
        if _has_usable(rows := reader.read_all(numbers)):
            return rows
    raise DataError(
        f"--dataset: none of the sampled rows can be trained on ({rows[0].origin}: "
        f"{rows[0].skip_reason})"
    )
