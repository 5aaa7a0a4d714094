"""The value of `--columns`: the roles of a table's columns, and how strictly rows are read."""

import re
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from decentra.config.sections import FrozenConfig

MAX_NAME_LENGTH = 200
MAX_PROMPT_COLUMNS = 16
MAX_IGNORED_KEYS = 64
ALL_KEYS = "*"

ColumnName = Annotated[str, Field(min_length=1, max_length=MAX_NAME_LENGTH)]

# A column name may itself contain commas and equals signs, as in "mood (0=sad, 1=glad)".
_ROLE_SEPARATOR = re.compile(
    r",(?=\s*(?:prompt|answer|messages|system|text|ignore|nulls|bad_rows)\s*=)"
)
_EXPECTED = (
    "expected prompt=COLUMN,answer=COLUMN or messages=COLUMN, both with an optional "
    "system=COLUMN; or text=COLUMN. The options are ignore=KEY, nulls=keep|drop and bad_rows=skip"
)
_ROLES = ("prompt", "answer", "messages", "system", "text")


def is_valid_column_name(column: str) -> bool:
    """Returns whether this column name can be used in a `--columns` value."""
    return 0 < len(column) <= MAX_NAME_LENGTH and not _ROLE_SEPARATOR.search(column)


class ColumnMap(FrozenConfig):
    """The roles of the columns to train on, and the options for rows that fail a check.

    A column map can also be parsed from a string such as "prompt=Question,answer=Answer". Without
    roles, they are detected from the column names.
    """

    prompt: tuple[ColumnName, ...] = Field(
        (),
        max_length=MAX_PROMPT_COLUMNS,
        description="columns that contain the user prompt; multiple columns are joined as "
        "paragraphs",
    )
    answer: ColumnName | None = Field(None, description="column that contains the target answer")
    messages: ColumnName | None = Field(None, description="column that contains a complete chat")
    system: ColumnName | None = Field(None, description="column that contains the system prompt")
    text: ColumnName | None = Field(
        None, description="column that contains a document; the loss is computed on all tokens"
    )

    ignore: tuple[ColumnName, ...] = Field(
        (),
        max_length=MAX_IGNORED_KEYS,
        exclude_if=lambda keys: not keys,
        description="columns and keys of messages that may have no effect, and untrained tokens "
        "that answers may contain; * stands for all keys and tokens",
    )
    nulls: Literal["keep", "drop"] | None = Field(
        None,
        exclude_if=lambda choice: choice is None,
        description="whether the nulls in objects from Parquet and Arrow files are trained on",
    )
    bad_rows: Literal["stop", "skip"] = Field(
        "stop",
        exclude_if=lambda choice: choice == "stop",
        description="whether to stop or to train on the rest if more than a few rows fail, or a "
        "file in a folder cannot be read",
    )

    @model_validator(mode="before")
    @classmethod
    def _parse(cls, value: Any) -> Any:
        if not isinstance(value, str):
            return value
        roles: dict[str, Any] = {"prompt": [], "ignore": []}
        for assignment in _ROLE_SEPARATOR.split(value):
            role, _, column = map(str.strip, assignment.partition("="))
            if role in ("prompt", "ignore"):
                roles[role].append(column)
            elif role in cls.model_fields and role not in roles:
                roles[role] = column
            else:
                raise ValueError(_EXPECTED)
        return roles

    @model_validator(mode="after")
    def _check(self) -> ColumnMap:
        roles = {role for role in _ROLES if getattr(self, role)}
        is_chat = roles - {"system"} in ({"prompt", "answer"}, {"messages"})
        if not is_chat and roles not in ({"text"}, set()):
            raise ValueError(_EXPECTED)
        return self

    @property
    def names(self) -> list[str]:
        """The names of all mapped columns."""
        columns = [self.system, *self.prompt, self.answer, self.messages, self.text]
        return [column for column in columns if column is not None]

    @property
    def has_options(self) -> bool:
        """Whether anything but roles is set."""
        return self.without_roles() != ColumnMap()

    def format_options(self) -> list[str]:
        """Returns the options that are set, each as `--columns` takes it."""
        options = self.model_dump(include={"nulls", "bad_rows"})
        ignored = [f"ignore={key}" for key in self.ignore]
        return [*ignored, *(f"{name}={value}" for name, value in options.items())]

    def without_roles(self) -> ColumnMap:
        """Returns a map with only the options."""
        return ColumnMap(ignore=self.ignore, nulls=self.nulls, bad_rows=self.bad_rows)


def get_roles(columns: ColumnMap | None) -> ColumnMap | None:
    """Returns `columns` if it assigns roles, and None if they are to be detected."""
    return columns if columns is not None and columns.names else None


def skips_bad_rows(columns: ColumnMap | None) -> bool:
    """Returns whether training goes on without the rows and files that fail, however many."""
    return columns is not None and columns.bad_rows == "skip"
