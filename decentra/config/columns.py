"""Maps the columns of a table to their roles, for `--columns`."""

from __future__ import annotations

import re
from typing import Annotated, Any

from pydantic import Field, model_validator

from decentra.config.sections import FrozenConfig

MAX_NAME_LENGTH = 200
MAX_PROMPT_COLUMNS = 16

ColumnName = Annotated[str, Field(min_length=1, max_length=MAX_NAME_LENGTH)]

# A column's name may have commas and equals signs too, as in "mood (0=sad, 1=glad)".
_BEFORE_NEXT_ROLE = re.compile(r",(?=\s*(?:prompt|answer|messages|system|text)\s*=)")
_EXPECTED = (
    "expected prompt=COLUMN,answer=COLUMN or messages=COLUMN, both with an optional "
    "system=COLUMN; or text=COLUMN"
)


def can_be_named(column: str) -> bool:
    """Returns whether the text of `--columns` can hold this name."""
    return 0 < len(column) <= MAX_NAME_LENGTH and not _BEFORE_NEXT_ROLE.search(column)


class ColumnMap(FrozenConfig):
    """The columns to train on. It also parses a text such as "prompt=Question,answer=Answer"."""

    prompt: tuple[ColumnName, ...] = Field(
        (),
        max_length=MAX_PROMPT_COLUMNS,
        description="what the user asks; several columns become paragraphs",
    )
    answer: ColumnName | None = Field(None, description="what the model learns to answer")
    messages: ColumnName | None = Field(None, description="a whole chat")
    system: ColumnName | None = Field(None, description="the system prompt")
    text: ColumnName | None = Field(None, description="a document, of which all tokens count")

    @model_validator(mode="before")
    @classmethod
    def _parse(cls, value: Any) -> Any:
        if not isinstance(value, str):
            return value
        roles: dict[str, Any] = {"prompt": []}
        for assignment in _BEFORE_NEXT_ROLE.split(value):
            role, _, column = map(str.strip, assignment.partition("="))
            if role == "prompt":
                roles[role].append(column)
            elif role in cls.model_fields and role not in roles:
                roles[role] = column
            else:
                raise ValueError(_EXPECTED)
        return roles

    @model_validator(mode="after")
    def _check(self) -> ColumnMap:
        roles = {role for role, column in self if column}
        is_chat = roles - {"system"} in ({"prompt", "answer"}, {"messages"})
        if not is_chat and roles != {"text"}:
            raise ValueError(_EXPECTED)
        return self

    @property
    def names(self) -> list[str]:
        """All columns that it names."""
        columns = [self.system, *self.prompt, self.answer, self.messages, self.text]
        return [column for column in columns if column is not None]
