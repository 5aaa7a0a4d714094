"""The types of the fields in messages, each with its bounds. `serialization` enforces them.

No message has a plain `int`, `float`, `str`, `bytes` or `tuple[X, ...]`; a test proves that. The
service passes on what peers send, so two rules keep its own messages valid for everybody:

- A value that is passed on keeps its type. A sum of such values is a `Total`.
- Text for people is cut to its length instead of refused, because it may quote other text.
"""

from __future__ import annotations

from typing import Annotated, Any, TypeVar

from pydantic import AfterValidator, Field, WithJsonSchema

from decentra.ids import MAX_EXPERTS, MAX_NAME_CHARS

T = TypeVar("T")

MAX_COUNT = 1 << 53  # exact as a float, and so in a browser's JSON
MAX_TOTAL = MAX_COUNT * MAX_COUNT
MAX_LOSS = 1e12
MAX_RATE = 1e18
MAX_TIME_S = 253_370_764_800.0  # the start of the year 9999
MAX_FRAGMENTS = 1 << 16
MAX_ITEMS = 1 << 20
MAX_ADDRESSES = 32
MAX_ADDRESS_CHARS = 300
MAX_METRICS = 32  # that one trainer logs


def _cut_to(num_chars: int) -> Any:
    return AfterValidator(lambda text: text[:num_chars])


def _schema_with_length(num_chars: int) -> Any:
    return WithJsonSchema({"type": "string", "maxLength": num_chars})


Count = Annotated[int, Field(ge=0, le=MAX_COUNT)]
Total = Annotated[int, Field(ge=0, le=MAX_TOTAL)]
Expert = Annotated[int, Field(ge=0, lt=MAX_EXPERTS)]
Fraction = Annotated[float, Field(ge=0, le=1)]
Loss = Annotated[float, Field(ge=-MAX_LOSS, le=MAX_LOSS)]  # a density's loss can be negative
Rate = Annotated[float, Field(ge=0, le=MAX_RATE)]  # per second
Seconds = Annotated[float, Field(ge=0, le=MAX_TIME_S)]  # a duration, or Unix time

Label = Annotated[str, Field(max_length=MAX_NAME_CHARS)]  # a name, or an id that programs compare
Address = Annotated[str, Field(max_length=MAX_ADDRESS_CHARS, pattern="^[!-~]*$")]
ShortText = Annotated[str, _cut_to(100), _schema_with_length(100)]
Text = Annotated[str, _cut_to(1000), _schema_with_length(1000)]
Signed = Annotated[bytes, Field(max_length=8 << 10)]  # credentials or a token

Addresses = Annotated[tuple[Address, ...], Field(max_length=MAX_ADDRESSES)]
NamedValues = Annotated[tuple[tuple[Label, Loss], ...], Field(max_length=MAX_METRICS)]
PerExpert = Annotated[tuple[T, ...], Field(max_length=MAX_EXPERTS)]
PerFragment = Annotated[tuple[T, ...], Field(max_length=MAX_FRAGMENTS)]
# For lists that grow with the peers or the age of a run. A message's size is the tighter bound.
Many = Annotated[tuple[T, ...], Field(max_length=MAX_ITEMS)]


def clamp_count(value: int) -> int:
    """Returns the nearest value that a `Count` can have."""
    return min(max(value, 0), MAX_COUNT)


def clamp_rate(value: float) -> float:
    """Returns the nearest value that a `Rate` can have."""
    return min(max(0.0, value), MAX_RATE)


def loss_or_none(value: float | None) -> float | None:
    """Returns the loss, or None for one that no message can carry, as after a divergence."""
    if value is None or not -MAX_LOSS <= value <= MAX_LOSS:
        return None
    return value


def valid_addresses(addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Returns those of a peer's own addresses that a message can carry."""
    valid = [address for address in addresses if _is_valid_address(address)]
    return tuple(valid[:MAX_ADDRESSES])


def _is_valid_address(address: str) -> bool:
    return len(address) <= MAX_ADDRESS_CHARS and all("!" <= char <= "~" for char in address)
