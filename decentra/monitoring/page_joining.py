"""Tells visitors of the web page how to install decentra, join the run and get its model.

The host never serves code. The page only names the source that the organiser has chosen.
"""

import re
import shlex
from dataclasses import asdict, dataclass
from functools import cache
from importlib.metadata import metadata, version
from typing import Any
from urllib.parse import urlsplit

from decentra.config import Manifest, RunKind
from decentra.config.peer import NAME_PLACEHOLDER, RESERVED_IN_NAMES
from decentra.errors import ConfigError, without_invites
from decentra.ids import MAX_NAME_BYTES, MAX_NAME_CHARS
from decentra.protocol.run_state import RunState

MAX_URL_CHARS = 500
ARCHIVE_SUFFIXES = (".whl", ".zip", ".tar.gz", ".tgz")
ENVIRONMENT = "~/decentra-env"
NO_INSTALL_URL = (
    "the run's page has no install command, so volunteers must ask you for decentra. To show one, "
    "restart the host with --install-from URL"
)
# The characters of RFC 3986. The host's name has no escapes, which would hide it from a reader.
_URL = re.compile(r"https://[\w.:\[\]-]+/[\w.~%!$&'()*+,;=:@/-]+(#sha256=[0-9a-f]{64})?", re.ASCII)


@dataclass(frozen=True)
class HubModel:
    """A public repository on the Hub, and whether it has the run's final model yet."""

    url: str
    is_final: bool


@dataclass(frozen=True)
class Offer:
    """What the organiser offers to every visitor.

    Attributes:
        invite: The invite that everyone may see, or "".
        install_url: The result of `parse_install_url`, or "".
        hub_model: The run's model on the Hub, if it is public.
    """

    invite: str = ""
    install_url: str = ""
    hub_model: HubModel | None = None


def parse_install_url(text: str) -> str:
    """Returns the URL of `--install-from`. Errors do not quote it, as it may have a password.

    Raises:
        ConfigError: The URL is not one that is safe to post.
    """
    if problem := _find_problem(text):
        raise ConfigError(
            f"--install-from: {problem}. Expected the https URL of a wheel, a source archive or a "
            "Git repository, such as https://example.org/decentra.git"
        )
    return text


def _find_problem(text: str) -> str:
    try:
        url = urlsplit(text)
        has_address = bool(url.hostname) and url.port != 0
    except ValueError:
        return "the URL is malformed"
    if url.scheme != "https":
        return "the URL does not begin with https://"
    if "@" in url.netloc:
        return "the URL has a user name or password, which the page would publish"
    if "?" in text:
        return "the URL has a query, which may be a secret or may expire"
    if not has_address or len(text) > MAX_URL_CHARS or not _URL.fullmatch(text):
        return "the URL has no path, is too long, or has characters that need percent-encoding"
    return ""


def describe_joining(manifest: Manifest, state: RunState, offer: Offer) -> dict[str, Any]:
    """Returns what the page needs for its instructions. It adds the visitor's name itself."""
    return {
        "invite": offer.invite,
        "install": _describe_installation(offer.install_url),
        "hub_model": None if offer.hub_model is None else asdict(offer.hub_model),
        "organiser": without_invites(manifest.organiser),
        "name_rules": {
            "placeholder": NAME_PLACEHOLDER,
            "reserved": RESERVED_IN_NAMES,
            "max_chars": MAX_NAME_CHARS,
            "max_bytes": MAX_NAME_BYTES,
        },
        "is_over": state.is_stopping,
        "is_closed": state.is_admission_closed,
        "is_custom": manifest.kind is RunKind.CUSTOM,
        "uses_own_data": state.dataset is None,
        "judges_guests": state.judges_guests,
    }


@cache
def _describe_installation(url: str) -> dict[str, Any]:
    python = metadata("decentra")["Requires-Python"].removeprefix(">=")
    is_archive = urlsplit(url).path.endswith(ARCHIVE_SUFFIXES)
    activation = f"source {ENVIRONMENT}/bin/activate"
    lines = [
        f"python{python} -m venv {ENVIRONMENT}",
        activation,
        f"pip install {shlex.quote(url if is_archive else f'git+{url}')}",
    ]
    return {
        "command": " &&\n".join(lines) if url else "",
        "activation": activation,
        "uv_command": f"uv venv --seed --python {python} {ENVIRONMENT}",
        "host": urlsplit(url).hostname or "",
        "needs_git": bool(url) and not is_archive,
        "python": python,
        "version": version("decentra"),
    }
