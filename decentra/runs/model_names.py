"""Validates model names and paths. Has no heavy imports, so commands can fail early on typos."""

import os

from decentra.data.files import check_permitted, is_hub_name
from decentra.errors import ConfigError
from decentra.protocol.auth.invite import is_invite


def check_model_source(source: str) -> None:
    """Raises ConfigError unless `source` is an existing path, an invite or a Hub `owner/name`."""
    if not (_exists(source) or is_invite(source) or is_hub_name(source.partition("@")[0])):
        raise ConfigError(
            f"{source:.200}: no such folder; expected a model from 'decentra pull', an invite, "
            "or owner/name on the Hugging Face Hub"
        )


def check_base_model(model: str) -> None:
    """Raises ConfigError if `model` is neither an existing path nor a possible Hub name."""
    name = model.partition("@")[0]
    may_lack_owner = "/" not in name  # as with gpt2
    if not (_exists(model) or may_lack_owner or is_hub_name(name)):
        raise ConfigError(
            f"{model:.200}: no such folder; expected a model's folder, "
            "or its name on the Hugging Face Hub"
        )


def _exists(path: str) -> bool:
    """Returns whether a path exists. Unlike `Path.exists`, accepts long text such as an invite."""
    check_permitted(os.path.expanduser(path))
    return os.path.exists(os.path.expanduser(path))
