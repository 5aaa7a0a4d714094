"""The records of the tensors that the rounds of own loops do not carry. No torch.

Each tensor of a model's state dict has one role:

    shared      a round averages it. It has a slot in the layout's fragments
    frozen      training leaves it as it is, and the result has its first values
    personal    each peer has its own, and the result lacks it
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

from pydantic import AfterValidator

from decentra.ids import Digest
from decentra.runtime.units import format_some

MAX_LISTED_NAMES = 8  # in a line for people


def check_printable(name: str) -> str:
    """Returns a name from a run. Raises ValueError if it could move a terminal's cursor."""
    if not name.isprintable():
        raise ValueError("a tensor's name is not printable")
    return name


TensorName = Annotated[str, AfterValidator(check_printable)]


@dataclass(frozen=True)
class StoredTensor:
    """A frozen tensor whose values peers can get from the run.

    Attributes:
        name: Its name in the run.
        saved_name: Its name in the run's file of frozen tensors.
        shape: Its shape.
        digest: From `models.sharing.stored.digest_of_tensor`.
    """

    name: TensorName
    saved_name: TensorName
    shape: tuple[int, ...]
    digest: Digest


@dataclass(frozen=True)
class UnsavedBuffer:
    """A buffer with `persistent=False`. Each process has to compute the same values for it.

    Attributes:
        name: Its name in the run.
        shape: Its shape.
        sample: From `models.sharing.changes.portable_sample`.
    """

    name: TensorName
    shape: tuple[int, ...]
    sample: tuple[float, ...]


@dataclass(frozen=True)
class UnsharedTensors:
    """The frozen and the personal tensors of the model with which a run was created.

    Attributes:
        frozen: The names of the frozen tensors.
        stored: Those of them that the run hands to its peers. It lacks the base of an adapter.
        personal: The names of the personal tensors.
        personal_prefixes: The modules that are personal as a whole, such as "head.". A peer may
            have other tensors in them.
        unsaved: The buffers outside the state dict, which have no role.
    """

    frozen: tuple[TensorName, ...] = ()
    stored: tuple[StoredTensor, ...] = ()
    personal: tuple[TensorName, ...] = ()
    personal_prefixes: tuple[TensorName, ...] = ()
    unsaved: tuple[UnsavedBuffer, ...] = ()

    def personal_among(self, names: Collection[str]) -> set[str]:
        """Returns those of a peer's tensors that the run declares personal."""
        in_modules = {name for name in names if name.startswith(self.personal_prefixes)}
        return in_modules | set(self.personal).intersection(names)


def to_patterns(names: Collection[str], all_names: Collection[str]) -> list[str]:
    """Returns a list for `personal=` that selects these tensors.

    Args:
        names: Some tensors of a model. If they are many, a pattern such as "head.*" stands for
            each module that has no others.
        all_names: All tensors of that model.
    """
    if len(names) <= MAX_LISTED_NAMES:
        return list(names)
    num_selected = Counter(prefix for name in names for prefix in _prefixes(name))
    num_all = Counter(prefix for name in all_names for prefix in _prefixes(name))
    patterns = []
    for name in names:
        whole = [prefix for prefix in _prefixes(name) if num_selected[prefix] == num_all[prefix]]
        patterns.append(f"{whole[0]}*" if whole else name)
    return list(dict.fromkeys(patterns))


def describe_names(names: Collection[str], all_names: Collection[str]) -> str:
    """Returns `to_patterns` as a short line for people."""
    return format_some(to_patterns(names, all_names), MAX_LISTED_NAMES)


def _prefixes(name: str) -> list[str]:
    """Returns "a." and "a.b." for "a.b.weight". A name from a run may have any number of dots."""
    ends = [index + 1 for index, char in enumerate(name[:256]) if char == "."]
    return [name[:end] for end in ends]
