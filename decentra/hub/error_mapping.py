"""Converts Hugging Face Hub client errors into messages that give the cause and a remedy."""

from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

lazy from huggingface_hub import constants, errors

from decentra.errors import ConfigError, DecentraError, is_disk_full, iter_causes
from decentra.runtime.outages import find_outage

MAX_REASON_CHARS = 500
LOG_IN = "log in with 'hf auth login' or set HF_TOKEN"


@contextmanager
def map_hub_errors(source: object, not_found_message: str) -> Iterator[None]:
    """Converts Hub client errors that are raised inside the context into ConfigError.

    Args:
        source: The Hub repository name, with an optional `@revision`.
        not_found_message: The message to use if the repository or a file was not found.
    """
    try:
        yield
    except DecentraError:
        raise
    except Exception as error:  # The Hub client raises many unrelated exception types.
        raise ConfigError(
            f"{source}: {explain_hub_error(error, source, not_found_message)}"
        ) from None


def explain_hub_error(
    error: BaseException, source: object, not_found_message: str, *, can_log_in: bool = True
) -> str:
    """Returns the cause of `error` and a remedy.

    Args:
        error: The Hub client's error.
        source: As for `map_hub_errors`.
        not_found_message: As for `map_hub_errors`.
        can_log_in: Whether the request would have used the user's token.
    """
    if is_disk_full(error):
        return (
            f"the download failed because the disk of {constants.HF_HUB_CACHE} is full. "
            "Free some space, or set HF_HOME to a folder on another disk, and try again"
        )
    # The client wraps the HTTP error in other errors, such as "not found in the cache".
    causes = list(iter_causes(error))
    for cause in causes:
        if isinstance(cause, errors.HfHubHTTPError):
            return _explain_answer(
                cause, str(source).partition("@")[0], not_found_message, can_log_in
            )
    if constants.is_offline_mode():
        return (
            f"{not_found_message}: HF_HUB_OFFLINE is set, and a file is missing from the cache. "
            "Check the name, or unset that variable"
        )
    if outage := find_outage(error):
        return (
            f"the Hugging Face Hub at {constants.ENDPOINT} cannot be reached ({outage.reason}). "
            "Check the network and any proxy, and try again; if you meant a folder, check its path"
        )
    return f"{not_found_message} ({_one_line(error)})"


def _explain_answer(error: Any, name: str, not_found_message: str, can_log_in: bool) -> str:
    """Returns a user-facing message for an `HfHubHTTPError`."""
    status = error.response.status_code
    reason = f"Server message: {_one_line(error.server_message or error)}"
    if isinstance(error, errors.GatedRepoError):
        return (
            f"access is gated. Accept the terms at {constants.ENDPOINT}/{name}, and {LOG_IN}; "
            f"every peer needs access. {reason}"
        )
    if isinstance(error, errors.RepositoryNotFoundError):
        return f"{not_found_message}. Check the name; if it is private, {LOG_IN}. {reason}"
    if isinstance(error, errors.RevisionNotFoundError):
        return (
            f"the Hugging Face Hub has no such revision; check the revision after the @. {reason}"
        )
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) and can_log_in:
        return f"the Hugging Face Hub denied access; {LOG_IN}, using a valid token. {reason}"
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        hint = f"; for a higher limit, {LOG_IN}" if can_log_in else ""
        return (
            "the rate limit of the Hugging Face Hub was exceeded. Try again in a few minutes"
            f"{hint}. {reason}"
        )
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return f"the Hugging Face Hub had a server error ({status}); try again later. {reason}"
    return f"{not_found_message}. {reason}"


def _one_line(reason: object) -> str:
    return " ".join(str(reason).split())[:MAX_REASON_CHARS] or type(reason).__name__
