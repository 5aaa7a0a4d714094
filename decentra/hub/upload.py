"""Uploads a run's exports to the Hugging Face Hub.

    python -m decentra.hub.upload FOLDER REPOSITORY
    python -m decentra.hub.upload --check RUN_ID REPOSITORY

The host runs this in a child process, so that the upload cannot hold up a round. A repository holds
the models of one run, which the ancestry file on its main branch identifies.
"""

import json
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

lazy import httpx2
lazy from huggingface_hub import HfApi, constants, get_async_session, get_token
lazy from huggingface_hub.errors import HFValidationError
lazy from huggingface_hub.utils import validate_repo_id  # type: ignore[attr-defined]

from decentra.errors import ConfigError
from decentra.hub.error_mapping import LOG_IN, map_hub_errors
from decentra.hub.files import ANCESTRY_FILE

CHECK_OPTION = "--check"
LOCAL_FILES = ".decentra*"  # They only let `pull` recognise its own folder.
# A loader would read these files if an earlier export left them behind.
REPLACED_FILES = ["config.json", "model*.safetensors*", "adapter_config.json", "adapter_model.*"]
WEIGHT_SUFFIXES = (
    *(".safetensors", ".bin", ".gguf", ".pt", ".pth"),
    *(".ckpt", ".onnx", ".h5", ".msgpack"),
)
QUERY_TIMEOUT_S = 10.0


class RepositoryTaken(ConfigError):
    """A repository holds a model that is not from this run."""


def check_can_upload(repository: str) -> None:
    """Raises ConfigError if the name is invalid or there is no token. This sends no request."""
    try:
        validate_repo_id(repository)
    except HFValidationError as error:
        raise ConfigError(f"--push-to-hub: expected OWNER/NAME. {error}") from None
    if get_token() is None:
        raise ConfigError(f"--push-to-hub needs a token with write access; {LOG_IN}")


def check_repository(repository: str, run: str) -> None:
    """Raises RepositoryTaken if the Hub answers that the repository has another run's model.

    Any other failure is left to the upload, which checks again and is retried.
    """
    try:
        with map_hub_errors(repository, "the repository cannot be read"):
            _has_own_model(HfApi(), repository, run)
    except ConfigError as error:
        if isinstance(error, RepositoryTaken):
            raise


def upload_model(folder: Path, repository: str) -> None:
    """Commits an export to a repository's main branch, and tags the commit with the folder's name.

    If the repository does not exist, it is created as a private one. If the tag exists, it is
    moved.

    Raises:
        RepositoryTaken: The repository holds a model that is not from the export's run.
        ConfigError: The upload has failed.
    """
    api = HfApi()
    ancestry = folder / ANCESTRY_FILE
    run = _read_run(ancestry)
    with map_hub_errors(repository, "the upload failed"):
        repository = api.create_repo(repository, private=True, exist_ok=True).repo_id
        if not _has_own_model(api, repository, run) and run is not None:
            # A large upload takes several commits. If it is interrupted, the next attempt must
            # recognise the weights that have arrived.
            api.upload_file(
                path_or_fileobj=ancestry, path_in_repo=ancestry.name, repo_id=repository
            )
        commit = api.upload_folder(
            repo_id=repository,
            folder_path=folder,
            commit_message=f"Upload {folder.name}",
            ignore_patterns=LOCAL_FILES,
            delete_patterns=REPLACED_FILES,
        )
        if any(tag.name == folder.name for tag in api.list_repo_refs(repository).tags):
            api.delete_tag(repository, tag=folder.name)
        api.create_tag(repository, tag=folder.name, revision=commit.oid)


async def find_public_url(repository: str) -> str | None:
    """Returns a repository's URL if a visitor without an account can open it, and otherwise "".

    Returns None if the Hub does not say, for example during an outage.
    """
    with suppress(httpx2.HTTPError, OSError, ValueError):
        async with get_async_session() as client:
            url = f"{constants.ENDPOINT}/api/models/{repository}"
            response = await client.get(url, timeout=QUERY_TIMEOUT_S)
        if response.status_code in (401, 403, 404):
            return ""
        is_private = response.raise_for_status().json().get("private")
        return "" if is_private else f"{constants.ENDPOINT}/{repository}"
    return None


def _has_own_model(api: HfApi, repository: str, run: str | None) -> bool:
    """Returns whether a repository has a model of this run, or False if it has no model.

    Raises:
        RepositoryTaken: It has any other model.
    """
    info = api.model_info(repository, timeout=QUERY_TIMEOUT_S)
    names = [file.rfilename for file in info.siblings or ()]
    if not any(name.endswith(WEIGHT_SUFFIXES) for name in names):
        return False
    owner = None
    if ANCESTRY_FILE in names:
        with TemporaryDirectory() as scratch:
            path = api.hf_hub_download(repository, ANCESTRY_FILE, local_dir=scratch)
            owner = _read_run(Path(path))
    if owner is not None and owner == run:
        return True
    model = "another model" if owner is None else f"the model of another run ({owner[:12]!r})"
    raise RepositoryTaken(
        f"{repository} already has {model}, which an upload would replace. Restart the host "
        "with a new name for --push-to-hub, or delete that repository"
    )


def _read_run(ancestry: Path) -> str | None:
    """Returns the run that trained the model of an ancestry file, or None if it names none."""
    with suppress(FileNotFoundError, ValueError, RecursionError):
        match json.loads(ancestry.read_bytes()):
            case {"versions": [*_, {"run": str(run)}]}:
                return run
    return None


if __name__ == "__main__":
    try:
        if sys.argv[1] == CHECK_OPTION:
            check_repository(sys.argv[3], run=sys.argv[2])
        else:
            upload_model(Path(sys.argv[1]), sys.argv[2])
    except ConfigError as error:
        sys.exit(str(error))
