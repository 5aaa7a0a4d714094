"""`decentra.Router`: from the messages of a chat to the name of an adapter."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from decentra.data.questions import GENERAL_QUESTIONS, SMALL_TALK
from decentra.errors import ConfigError
from decentra.inference.routing.embeddings import read_embeddings
from decentra.inference.routing.encoder import SentenceEncoder
from decentra.inference.routing.library import BASE_NAME, read_library
from decentra.inference.routing.neighbours import ExampleIndex

Messages = Sequence[Mapping[str, Any]]


class Router:
    """Chooses among the adapters of a library. It loads only the sentence encoder.

    Args:
        folder: What `decentra library add` wrote. After a change, make a new router.
        encoder: The library's encoder, if it is loaded already.

    Attributes:
        library: Its `names()` are those of the adapters, and `folder_of(name)` is a PEFT folder.

    Raises:
        ConfigError: The folder is no library, or its encoder cannot be loaded.
        IntegrityError: One of its files is damaged.
    """

    def __init__(self, folder: str | Path, encoder: SentenceEncoder | None = None) -> None:
        self.library = read_library(Path(folder).expanduser())
        self._encoder = encoder or SentenceEncoder(self.library.encoder)
        examples = {}
        for name in self.library.names():
            examples[name] = read_embeddings(self.library.folder_of(name), self._encoder)
        general_GD = self._encoder.embed([*GENERAL_QUESTIONS, *SMALL_TALK])
        self._index = ExampleIndex(general_GD, examples)

    def choose(self, messages: str | Messages, adapter: str | None = None) -> str | None:
        """Returns the name of the adapter that should answer, or None for the base model.

        The user's first message that belongs to one owner decides. So a greeting decides nothing,
        and a follow-up stays with its adapter. To allow a change of topic, pass only the last one.

        Args:
            messages: A question, or a chat whose messages have a `role` and a `content`.
            adapter: The caller's own choice, which is only checked; "base" gives None.

        Raises:
            ConfigError: The library has no such adapter, or a message has another form.
        """
        if adapter is not None:
            return self.library.parse_choice(adapter)
        tied_owner = None
        for question in filter(None, map(str.strip, _questions_of(messages))):
            match = self._index.match(self._encoder.embed([question])[0])
            if match.owner is not None and not match.is_tie:
                return match.owner
            tied_owner = tied_owner or match.owner
        return tied_owner

    def confusion(self) -> dict[str, dict[str, float]]:
        """Estimates where new questions go, by leaving out one example at a time.

        Returns:
            For each owner, and under "base" for general questions, the fraction that each gets.
        """
        return {
            owner or BASE_NAME: {name or BASE_NAME: part for name, part in fractions.items()}
            for owner, fractions in self._index.confusion().items()
        }


def _questions_of(messages: str | Messages) -> Iterator[str]:
    if isinstance(messages, str):
        yield messages
        return
    for message in messages:
        match message:
            case {"role": "user", "content": str(text)}:
                yield text
            case {"role": "user", "content": list(parts)} if all(map(_is_part, parts)):
                yield "\n".join(part.get("text", "") for part in parts)
            case {"role": "system" | "developer" | "assistant" | "tool"}:
                pass
            case _:
                raise ConfigError(f"expected a message with role and content, got {message!r:.80}")


def _is_part(part: object) -> bool:
    return isinstance(part, Mapping) and isinstance(part.get("text", ""), str)
