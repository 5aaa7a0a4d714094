"""Determines what a run with a frozen output layer cannot teach its model to write."""

from pathlib import Path

from pydantic import NonNegativeInt, TypeAdapter, ValidationError

from decentra.config import Manifest
from decentra.errors import ConfigError, IntegrityError
from decentra.hub.sanitiser import UNTRAINED_TOKENS_FILE

CHAT_HINTS = (
    "Use the model's instruction-tuned version, or a --chat-template FILE that ends answers with a "
    "token the model was trained on, or train the output layer with 'init --full' (for an MoE, "
    "also --shared). To train on chats anyway, pass --set allow_chats=true to 'init' or 'train'"
)


def check_allows_chats(manifest: Manifest) -> None:
    """Raises ConfigError if the run's peers may not train on chats."""
    if not manifest.allow_chats:
        raise ConfigError(
            f"the data contains chats, but the end-of-turn token of the model in '{manifest.name}' "
            f"is untrained, so the fine-tuned model's answers would not end. {CHAT_HINTS}"
        )


def read_unlearnable(manifest: Manifest, folder: Path) -> frozenset[int]:
    """Returns the IDs of the tokens that the model cannot write, and the run cannot teach it.

    Args:
        manifest: The run's manifest.
        folder: The folder with the run's auxiliary files.

    Raises:
        IntegrityError: If the run's list of tokens is malformed.
    """
    trains_head = not manifest.is_adapter and manifest.model.size.trainable_dense
    if trains_head or UNTRAINED_TOKENS_FILE not in manifest.files:
        return frozenset()
    try:
        stored = (folder / UNTRAINED_TOKENS_FILE).read_bytes()
        return TypeAdapter(frozenset[NonNegativeInt]).validate_json(stored)
    except ValidationError:
        raise IntegrityError(
            f"the run's {UNTRAINED_TOKENS_FILE} is not a list of token IDs; contact the organiser"
        ) from None
