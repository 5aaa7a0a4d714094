"""Downloads model files from the Hugging Face Hub into the local Hub cache.

Only file names on the allowlist in `sanitiser` are downloaded, and file sizes are checked first.
The contents are validated later, when they are loaded. Auxiliary files are the files other than
the weights, such as the tokenizer and the licence.

An outage or a rate limit only delays a download. The exception is the first request for a name that
is not pinned to a commit. It fails after a few attempts, because the user may have meant a folder.
"""

import json
import re
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path

lazy from huggingface_hub import HfApi, constants, hf_hub_download, try_to_load_from_cache

from decentra.config import is_pinned_hub_name
from decentra.data.files import check_permitted, describe_missing_path
from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.error_mapping import map_hub_errors
from decentra.hub.files import (
    CONFIG_FILE,
    EMBEDDINGS_FILE,
    INDEX_FILE,
    PROVENANCE_FILES,
    ROW_ARGUMENTS_FILE,
    WEIGHTS_FILE,
    hash_file,
)
from decentra.hub.transfer import download_blob, find_missing_file
from decentra.ids import is_digest
from decentra.runtime import activity
from decentra.runtime.outages import HUB, Retrier
from decentra.runtime.units import format_bytes
from decentra.storage.files import check_free_disk

MAX_AUXILIARY_FILES = 64
LISTING_TIMEOUT_S = 60.0
NO_MODEL = "no such folder, and no model on the Hugging Face Hub"
NO_WEIGHTS = "the Hugging Face Hub has no weights in safetensors; other formats can contain code"
_COMMIT = re.compile(r"[0-9a-f]{40}")
_EARLIER_DOWNLOAD = (sanitiser.TOKENIZER_CONFIG, sanitiser.ADAPTER_WEIGHTS)


def resolve_model(model: str, *, with_weights: bool) -> tuple[Path, str | None]:
    """Resolves a model to a local folder, downloading its config and auxiliary files if needed.

    Args:
        model: A local folder, or a Hub repository name with an optional `@revision`.
        with_weights: Whether to download the weights as well.

    Returns:
        The folder and the pinned name `owner/name@commit`. The name is None for a local model.

    Raises:
        ConfigError: If the model does not exist or there is not enough disk space.
        IntegrityError: If a file exceeds its size limit.
    """
    local = _local_folder(model)
    if local is not None:
        return local, None
    with map_hub_errors(model, NO_MODEL):
        name, _, revision = model.partition("@")
        folder = _download(name, revision or None, [CONFIG_FILE])
        full_name, file_names = _list_files(name, folder)
        if full_name != name:  # Older models also have an alias without an owner.
            folder = _download(full_name, folder.name, [CONFIG_FILE])
        auxiliary_files = sorted(filter(sanitiser.is_auxiliary_file, file_names))[
            :MAX_AUXILIARY_FILES
        ]
        index = [INDEX_FILE] if INDEX_FILE in file_names else []
        _download(full_name, folder.name, [CONFIG_FILE, *auxiliary_files, *index])
    pinned = f"{full_name}@{folder.name}"
    if with_weights:
        folder = download_weights(pinned)
    return folder, pinned


def download_config(source: Path | str) -> Path:
    """Returns the folder that contains a model's config.json, downloading only that file.

    Args:
        source: A local folder, or a Hub repository name with an optional `@revision`.

    Raises:
        ConfigError: If the model does not exist.
        IntegrityError: If the file is too large.
    """
    local = _local_folder(source)
    if local is not None:
        return local
    name, _, revision = str(source).partition("@")
    with map_hub_errors(source, NO_MODEL):
        return _download(name, revision or None, [CONFIG_FILE])


def download_weights(source: Path | str, max_bytes: int | None = None) -> Path:
    """Returns the folder that contains a model's weights, downloading any uncached shards.

    Args:
        source: A local folder, or `owner/name@commit` on the Hub.
        max_bytes: The maximum download size. By default, only free disk space limits the size.

    Raises:
        ConfigError: If the weights cannot be downloaded or there is not enough disk space.
        IntegrityError: If the weights exceed `max_bytes` or are not in safetensors format.
    """
    local = _local_folder(source)
    if local is not None:
        return local
    name = str(source).partition("@")[0]
    folder = download_config(source)
    with map_hub_errors(source, NO_WEIGHTS):
        if not (folder / WEIGHTS_FILE).is_file():
            small_files = [INDEX_FILE, sanitiser.GENERATION_CONFIG]
            _download_if_listed(name, folder, small_files, sufficient=[INDEX_FILE])
        shards = {WEIGHTS_FILE}
        if (folder / INDEX_FILE).is_file():
            shards = set(json.loads(sanitiser.read(folder, INDEX_FILE))["weight_map"].values())
        return _download(name, folder.name, sorted(shards), max_bytes)


def _download_adapter(source: str) -> Path:
    """Returns the folder that contains an adapter and its model card, downloading them if needed.

    Args:
        source: A local folder, or a Hub repository name with an optional `@revision`.

    Raises:
        ConfigError: If the adapter does not exist or there is not enough disk space.
        IntegrityError: If the sanitiser rejects the adapter config.
    """
    local = _local_folder(source)
    if local is not None:
        return local
    name, _, revision = source.partition("@")
    with map_hub_errors(source, "no such folder, and no adapter on the Hugging Face Hub"):
        folder = _download(name, revision or None, [sanitiser.ADAPTER_CONFIG])
        # Validate the config first, so that the weights of a rejected adapter are not downloaded.
        sanitiser.read(folder, sanitiser.ADAPTER_CONFIG)
        notes = [sanitiser.PROMPT_FORMAT_FILE, ROW_ARGUMENTS_FILE, EMBEDDINGS_FILE]
        _download_if_listed(name, folder, [*PROVENANCE_FILES, *notes])
        return _download(name, folder.name, [sanitiser.ADAPTER_WEIGHTS])


def download_model_or_adapter(source: str, *, with_weights: bool = True) -> Path:
    """Downloads a model or adapter with its tokenizer and model card, and returns the folder.

    Args:
        source: A Hub repository name with an optional `@revision`.
        with_weights: Whether to download the weights of a full model.

    Raises:
        ConfigError: If the model or adapter does not exist, or there is not enough disk space.
        IntegrityError: If a file exceeds its size limit.
    """
    folder = find_adapter(source)
    if folder is None:
        folder, _ = resolve_model(source, with_weights=with_weights)
        download_extras(folder, source, [*PROVENANCE_FILES, ROW_ARGUMENTS_FILE])
    return folder


def find_adapter(source: str) -> Path | None:
    """Returns the folder of an adapter and its tokenizer, or None if `source` is not an adapter.

    An adapter on the Hub is downloaded first.

    Args:
        source: A local folder, or a Hub repository name with an optional `@revision`.

    Raises:
        ConfigError: If the adapter is on the Hub but its safetensors weights cannot be downloaded.
        IntegrityError: If the sanitiser rejects the adapter config.
    """
    local = _local_folder(source)
    if local is not None:
        return local if (local / sanitiser.ADAPTER_CONFIG).is_file() else None
    name, _, revision = source.partition("@")
    try:
        with map_hub_errors(source, NO_MODEL):
            # A cached model must load without a network, so an outage is not waited out for it.
            is_cached = try_to_load_from_cache(name, CONFIG_FILE, revision=revision or None)
            download = _try_download if is_cached else _download
            download(name, revision or None, [sanitiser.ADAPTER_CONFIG], None)
    except ConfigError:
        return None  # The caller then tries to load a full model, which reports any Hub outage.
    folder = _download_adapter(source)
    with map_hub_errors(source, NO_MODEL):
        _, file_listing = _list_files(name, folder)
        auxiliary_files = sorted(filter(sanitiser.is_auxiliary_file, file_listing))[
            :MAX_AUXILIARY_FILES
        ]
        _download_if_listed(name, folder, auxiliary_files)
    return folder


def download_extras(folder: Path, hub: str, file_names: Collection[str]) -> None:
    """Downloads optional files into a folder from `resolve_model`, skipping files that are absent.

    Raises:
        ConfigError: If the repository lists one of the files but the download fails.
    """
    with map_hub_errors(hub, f"the Hugging Face Hub did not provide {' or '.join(file_names)}"):
        _download_if_listed(hub.partition("@")[0], folder, file_names)


def get_hub_name(folder: Path) -> str | None:
    """Returns the `owner/name@commit` of a snapshot in the Hub cache, or None for other folders."""
    if not folder.match("models--*/snapshots/*"):
        return None
    name = folder.parents[1].name.removeprefix("models--").replace("--", "/")
    pinned = f"{name}@{folder.name}"
    return pinned if is_pinned_hub_name(pinned) else None


def weights_sha256(hub: str, file_name: str) -> str:
    """Returns the SHA-256 of a weight file of `owner/name@commit` on the Hub.

    That is the ETag of a large file. Any other file has to be downloaded.

    Raises:
        ConfigError: If the Hub does not have the file.
    """
    name, _, commit = hub.partition("@")
    with map_hub_errors(hub, NO_WEIGHTS):
        file = Retrier(HUB, is_known=True).call(partial(find_missing_file, name, commit, file_name))
        if file is not None and file.blob is not None and is_digest(file.blob.name):
            return file.blob.name
        return hash_file(_download(name, commit, [file_name]) / file_name)


def _local_folder(source: Path | str) -> Path | None:
    """Returns `source` as a local folder, or None if it should be looked up on the Hub.

    A run specifies its model as `owner/name@commit`. A string of that form is never treated as a
    local path.

    Raises:
        ConfigError: `source` looks like a local path, but is not a folder.
    """
    if isinstance(source, Path):
        return source
    folder = Path(source).expanduser()
    if is_pinned_hub_name(source):
        return None
    check_permitted(folder / CONFIG_FILE)
    if folder.is_dir():
        return folder
    if folder.exists():
        raise ConfigError(f"{source}: expected a model's folder, got a file")
    if problem := describe_missing_path(source):
        raise ConfigError(problem)
    return None


def _list_files(
    name: str, folder: Path, sufficient: Collection[str] = _EARLIER_DOWNLOAD
) -> tuple[str, list[str]]:
    """Returns a repository's full `owner/name` and its file names at the commit in `folder`.

    If the request fails and `folder` already contains one of the `sufficient` files, the returned
    file list is empty. Otherwise the request is retried until the Hub is available. The list is
    also empty in offline mode.
    """
    if constants.is_offline_mode():
        return name, []
    request = partial(HfApi().model_info, name, revision=folder.name, timeout=LISTING_TIMEOUT_S)
    is_optional = any((folder / file_name).is_file() for file_name in sufficient)
    try:
        info = request() if is_optional else Retrier(HUB, is_known=True).call(request)
    except Exception:  # The Hub client raises many unrelated exception types.
        if not is_optional:
            raise
        return name, []
    file_names = [file.rfilename for file in info.siblings or ()]
    full_name = name if "/" in name else info.id
    return full_name, file_names


def _download_if_listed(
    name: str,
    folder: Path,
    file_names: Collection[str],
    sufficient: Collection[str] = _EARLIER_DOWNLOAD,
) -> None:
    _, file_listing = _list_files(name, folder, sufficient)
    for file_name in set(file_names) & set(file_listing):
        _download(name, folder.name, [file_name])


@activity.step("downloading from the Hugging Face Hub")
def _download(
    name: str,
    revision: str | None,
    file_names: Collection[str],
    max_bytes: int | None = None,
) -> Path:
    """Checks the file sizes, downloads the files and returns the snapshot folder in the cache."""
    attempt = partial(_try_download, name, revision, file_names, max_bytes)
    # Once the Hub has responded, all further requests name the commit.
    is_commit = _COMMIT.fullmatch(revision or "") is not None
    return Retrier(HUB, is_known=is_commit).call(attempt)


def _try_download(
    name: str, revision: str | None, file_names: Collection[str], max_bytes: int | None
) -> Path:
    missing_by_name = {
        file_name: find_missing_file(name, revision, file_name) for file_name in file_names
    }
    missing = {file_name: file for file_name, file in missing_by_name.items() if file is not None}
    sizes = {file_name: file.num_bytes for file_name, file in missing.items()}
    _check_sizes(name, sizes, max_bytes)
    missing_bytes = sum(file.count_missing_bytes() for file in missing.values())
    check_free_disk(Path(constants.HF_HUB_CACHE), missing_bytes, name)

    total = format_bytes(sum(sizes.values()))
    finished_bytes = 0

    def show_progress(num_bytes: int) -> None:
        activity.set_progress(f"{format_bytes(finished_bytes + num_bytes)} of {total}")

    if any(file.blob for file in missing.values()):
        activity.print_line(f"downloading {format_bytes(missing_bytes)} from the Hugging Face Hub")
    for file_name in file_names:
        if file_name in missing:
            download_blob(missing[file_name], show_progress)
            finished_bytes += sizes[file_name]
        path = Path(hf_hub_download(name, file_name, revision=revision))
    return path.parents[file_name.count("/")]


def _check_sizes(name: str, sizes: Mapping[str, int], max_bytes: int | None) -> None:
    small_sizes = {file: size for file, size in sizes.items() if not file.endswith(".safetensors")}
    for file, num_bytes in small_sizes.items():
        if num_bytes > sanitiser.MAX_FILE_BYTES:
            raise IntegrityError(
                f"{file} of {name} has {num_bytes} bytes; "
                f"expected {sanitiser.MAX_FILE_BYTES} at most"
            )
    small_bytes = sum(small_sizes.values())
    if small_bytes > sanitiser.MAX_SMALL_FILES_BYTES:
        raise IntegrityError(
            f"{name} has {small_bytes} bytes of non-weight files; "
            f"expected {sanitiser.MAX_SMALL_FILES_BYTES} at most"
        )
    total_bytes = sum(sizes.values())
    if max_bytes is not None and total_bytes > max_bytes:
        raise IntegrityError(
            f"the weights of {name} have {total_bytes} bytes, but a model of the declared size "
            f"has {max_bytes} at most; contact the model's provider"
        )
