"""Uploads a model folder to the Hugging Face Hub.

    python -m decentra.hub.upload FOLDER REPOSITORY

The host runs this in a child process, so that the upload cannot hold up a round.
"""

import sys
from pathlib import Path

lazy from huggingface_hub import HfApi, get_token
lazy from huggingface_hub.errors import HFValidationError
lazy from huggingface_hub.utils import validate_repo_id  # type: ignore[attr-defined]

from decentra.errors import ConfigError
from decentra.hub.error_mapping import LOG_IN, map_hub_errors

LOCAL_FILES = ".decentra*"  # They only let `pull` recognise its own folder.


def check_can_upload(repository: str) -> None:
    """Raises ConfigError if the name is invalid or there is no token. This sends no request."""
    try:
        validate_repo_id(repository)
    except HFValidationError as error:
        raise ConfigError(f"--push-to-hub: expected OWNER/NAME. {error}") from None
    if get_token() is None:
        raise ConfigError(f"--push-to-hub needs a token with write access; {LOG_IN}")


def upload_model(folder: Path, repository: str) -> None:
    """Commits a folder to a repository's main branch, and tags the commit with the folder's name.

    If the repository does not exist, it is created as a private one.

    Raises:
        ConfigError: The upload has failed.
    """
    api = HfApi()
    with map_hub_errors(repository, "the upload failed"):
        repository = api.create_repo(repository, private=True, exist_ok=True).repo_id
        commit = api.upload_folder(
            repo_id=repository,
            folder_path=folder,
            commit_message=f"Upload {folder.name}",
            ignore_patterns=LOCAL_FILES,
        )
        api.create_tag(repository, tag=folder.name, revision=commit.oid, exist_ok=True)


if __name__ == "__main__":
    try:
        upload_model(Path(sys.argv[1]), sys.argv[2])
    except ConfigError as error:
        sys.exit(str(error))
