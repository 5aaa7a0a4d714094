"""The tensors of a model that peers share: their names, how values get out and in, and whether a
loop wrote others. No I/O.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from types import EllipsisType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from decentra.errors import ConfigError
from decentra.fragments.layout import plain_name
from decentra.ids import DENSE, STATISTICS, ModuleId
from decentra.models.experts import Projection
from decentra.models.frozen import FrozenMatrix

# frozen matrices, and rows of each, by which another base model is noticed
NUM_FROZEN, NUM_ROWS = 16, 16
# tensors, and values of each, by which one sees whether others were loaded
NUM_LOOKED_AT, NUM_VALUES = 8, 64
# their marks on a parameter
_SHARDED = {
    "device_mesh": "a DTensor (FSDP2)",
    "_fsdp_flattened": "FSDP",
    "ds_id": "DeepSpeed ZeRO-3",
}
Rows = slice | EllipsisType  # rows of a tensor; ``...``: all


@dataclass
class Shared:
    """One tensor. It is looked up each time: ``model.to`` replaces buffers,
    ``load_state_dict(assign=True)`` parameters.
    """

    owner: nn.Module
    key: str
    module: ModuleId
    # fp32: what 16 bits are too coarse to hold of a shift
    carry: Tensor | None = field(init=False, default=None)

    @property
    def tensor(self) -> Tensor:
        found: Tensor = getattr(self.owner, self.key)
        return found

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.tensor.shape)

    def shape_of(self, rows: Rows) -> tuple[int, ...]:
        if isinstance(rows, slice):
            return (rows.stop - rows.start, *self.shape[1:])
        return self.shape

    def prepare_training(self) -> None:
        """This peer trains the tensor, and its exact values are loaded next."""

    def end_training(self) -> None:
        """Only other peers train the tensor from now on."""

    def copy_to(self, values: Tensor, rows: Rows) -> None:
        """``values``: fp32, of the rows' shape."""
        values.copy_(self.tensor[rows])
        if self.carry is not None:
            values.add_(self.carry[rows].to(values.device))

    def shift(self, values: Tensor, rows: Rows) -> None:
        """tensor += values."""
        if self.carry is None and self.tensor.dtype == torch.float32 and self.key != "running_var":
            self.tensor[rows].add_(values.to(self.tensor.device))
            return
        exact = values.to(self.tensor.device) + self.tensor[rows]
        if self.carry is not None:
            exact += self.carry[rows].to(exact.device)
        if self.key == "running_var":
            exact.clamp_(min=0)
        self.load(exact, rows)

    def load(self, values: Tensor, rows: Rows) -> None:
        """tensor := values. Without the carry a peer would take back from the others what its own
        weights were too coarse to take in.
        """
        tensor, exact = self.tensor, values.to(self.tensor.device)
        tensor[rows] = exact.to(tensor.dtype)
        if tensor.dtype in (torch.bfloat16, torch.float16):
            carry = (
                torch.zeros_like(tensor, dtype=torch.float32) if self.carry is None else self.carry
            )
            self.carry = carry.to(tensor.device)
            self.carry[rows] = exact - tensor[rows]


@dataclass
class SharedExpertMatrix(Shared):
    """The whole weights of an expert's matrix: a frozen copy, unless this peer trains them."""

    owner: Projection

    @property
    def shape(self) -> tuple[int, ...]:
        return self.owner.shape

    def prepare_training(self) -> None:
        self.owner.unfreeze()

    def end_training(self) -> None:
        self.owner.freeze()

    def copy_to(self, values: Tensor, rows: Rows) -> None:
        if self.owner.frozen is None:
            super().copy_to(values, rows)
        else:
            values.copy_(self.owner.read()[rows])

    def shift(self, values: Tensor, rows: Rows) -> None:
        # Shifting a frozen copy would add up its rounding. The exact weights come as a load.
        if self.owner.frozen is None:
            super().shift(values, rows)

    def load(self, values: Tensor, rows: Rows) -> None:
        if self.owner.frozen is None:
            super().load(values, rows)
        else:
            self.owner.write(values, rows if isinstance(rows, slice) else slice(None))


def shared_tensors(
    model: nn.Module, parameters: Iterable[Tensor] | None = None, *, may_be_empty: bool = False
) -> dict[str, Shared]:
    """Trained parameters, and the running statistics of their BatchNorms, by names that do not
    depend on how the model is wrapped.

    ``parameters``: others than those with ``requires_grad``. ``may_be_empty``: of a model without
    values. Raises ConfigError for what cannot be shared.
    """
    wanted = (
        [p for p in model.parameters() if p.requires_grad]
        if parameters is None
        else list(parameters)
    )
    if other := next((one for one in wanted if not isinstance(one, Tensor)), None):
        raise ConfigError(
            f"parameters= expects tensors, such as model.parameters(); got a {type(other).__name__}"
        )
    chosen = {id(p) for p in wanted}
    found: dict[str, Shared] = {}
    seen: set[int] = set()  # tied weights are one
    for place, owner in model.named_modules():
        keys = [
            (key, DENSE)
            for key, p in owner.named_parameters(recurse=False)
            if id(p) in chosen - seen
        ]
        if (
            isinstance(owner, _NormBase)
            and owner.running_mean is not None
            and (owner.weight is None or id(owner.weight) in chosen)
        ):
            keys += [("running_mean", STATISTICS), ("running_var", STATISTICS)]
        for key, module in keys:
            name = plain_name(f"{place}.{key}".removeprefix("."))
            if isinstance(owner, Projection) and key == "weight":
                found[name] = SharedExpertMatrix(owner, key, module)
            else:
                found[name] = Shared(owner, key, module)
            seen.add(id(found[name].tensor))
            _check(name, found[name].tensor, may_be_empty=may_be_empty)
    if not any(shared.module == DENSE for shared in found.values()):
        raise ConfigError("nothing to share: no parameter of the model has requires_grad")
    return found


def frozen_matrices(
    model: nn.Module, shared: Mapping[str, Shared]
) -> dict[str, tuple[Any, Tensor]]:
    """Some that peers do not share, the same ones whatever precision the model was loaded in:
    name -> (its module, parameter).
    """
    own, found = {id(one.tensor) for one in shared.values()}, {}
    for place, owner in model.named_modules():
        if isinstance(owner, FrozenMatrix):  # its tensors depend on the number of bits
            continue
        for key, parameter in owner.named_parameters(recurse=False):
            if id(parameter) not in own and parameter.ndim > 1 and parameter.numel():
                found[plain_name(f"{place}.{key}".removeprefix("."))] = owner, parameter
    return {
        name: found[name]
        for name in sorted(found, key=lambda name: zlib.crc32(name.encode()))[:NUM_FROZEN]
    }


@torch.no_grad()
def frozen_values(model: nn.Module, shared: Mapping[str, Shared]) -> dict[str, str]:
    """Values of these matrices, see ``as_text``. Those of a quantized layer are what it answers to
    unit vectors.
    """
    found = {}
    for name, (owner, parameter) in frozen_matrices(model, shared).items():
        if parameter.dtype in (torch.float32, torch.float16, torch.bfloat16, torch.float64):
            found[name] = as_text(parameter)
        elif isinstance(width := getattr(owner, "in_features", None), int):
            asked = torch.eye(min(NUM_ROWS, width), width, device=parameter.device)
            found[name] = "~" + as_text(owner(asked) - (0.0 if owner.bias is None else owner.bias))
    return found


def as_text(matrix: Tensor) -> str:
    """The beginning of its diagonal, which is the same where a layer has it transposed: bf16 in
    hexadecimal. Behind a ``~`` they come near.
    """
    values = matrix.detach().flatten(1)[:NUM_ROWS, :NUM_ROWS].diagonal()
    return values.to("cpu", torch.bfloat16).contiguous().view(torch.int16).numpy().tobytes().hex()


def _check(name: str, tensor: Tensor, *, may_be_empty: bool) -> None:
    problems = [f"is a shard of {kind}" for mark, kind in _SHARDED.items() if hasattr(tensor, mark)]
    if tensor.is_complex():
        problems.append("is complex")
    if tensor.is_meta and not may_be_empty:
        problems.append("has no values yet")
    if problems:
        raise ConfigError(
            f"parameter {name} {problems[0]}; peers share whole tensors of real numbers: use DDP, or parameters="
        )


class Watch:
    """Notices weights that were written since the last step, such as a loaded checkpoint: offering
    them would undo the progress of others.

    A loop that writes after every step, for instance to clamp weights, is left alone.
    """

    def __init__(self, shared: Sequence[Shared]) -> None:
        self._is_written_always = False
        self.is_replaced = False
        self.follow(shared)

    def follow(self, trained: Sequence[Shared]) -> None:
        """Looks at these tensors from now on. At least one of them is a parameter."""
        self._first = next(shared for shared in trained if shared.module == DENSE)
        self._some = trained[:: -(-len(trained) // NUM_LOOKED_AT)]
        self.remember()

    def look(self) -> None:
        is_written = self._first.tensor._version != self._version
        # evaluated with other weights, such as an average of them, it has its own again
        self.is_replaced |= is_written and not self._is_written_always and not self.is_unchanged()
        self._is_written_always = is_written

    def remember(self) -> None:
        """A few values of the weights after a step."""
        self._version, self._values = (
            self._first.tensor._version,
            [values.clone() for values in self._samples()],
        )

    def is_unchanged(self) -> bool:
        return all(map(torch.equal, self._samples(), self._values))

    def _samples(self) -> list[Tensor]:
        """Spread over all tensors: of an embedding hardly a row changes in a step."""
        tensors = [one.tensor.detach().reshape(-1) for one in self._some]
        return [values[:: -(-len(values) // NUM_VALUES)] for values in tensors if len(values)]


class SharedModel:
    """``shared``: its tensors that peers share, by name. ``optimizer``: of torch, or None."""

    def __init__(self, model: nn.Module, shared: dict[str, Shared], optimizer: Any) -> None:
        self.model, self.shared, self.optimizer, self.watch = (
            model,
            shared,
            optimizer,
            Watch(list(shared.values())),
        )
        # fragment -> fp32 [N], and its tensors
        self.vectors: dict[str, tuple[Tensor, list[tuple[Shared, Rows]]]] = {}
        self._others: frozenset[str] = frozenset()  # that only other peers train
        self._switched_off = set[str]()  # whose requires_grad was cleared for that
        self._not_shared = set[str]()
        self._names: dict[str, list[str]] = {}  # the tensors in each fragment
        self.new_parameters()  # these are not shared on purpose

    def divide(self, layout: Mapping[str, Sequence[Any]], floats_N: Tensor) -> None:
        """``layout``: name of a tensor, first row, last row + 1, for all that is in a fragment; no
        rows: the whole tensor.
        """
        at = 0
        for fragment, slots in layout.items():
            tensors = [(self.shared[name], slice(*rows) if rows else ...) for name, *rows in slots]
            size = sum(prod(shared.shape_of(rows)) for shared, rows in tensors)
            self.vectors[fragment] = floats_N[at : at + size], tensors
            self._names[fragment] = [name for name, *_ in slots]
            at += size

    def leave_to_others(self, names: Collection[str]) -> None:
        """Stops training these tensors, and frees their gradients and optimizer state.

        A tensor that is no longer among them is trained from its next load on, which brings its
        exact values.
        """
        self._others = frozenset(names)
        for name in self._others - self._switched_off:
            shared = self.shared[name]
            shared.end_training()
            shared.tensor.requires_grad_(False)
            shared.tensor.grad = None
            if self.optimizer is not None:
                self.optimizer.state.pop(shared.tensor, None)
        self._switched_off |= self._others
        self.watch.follow([one for name, one in self.shared.items() if name not in self._others])

    def release(self) -> None:
        """Gives `requires_grad` back, so that the model can join again. Frozen copies stay."""
        for name in self._switched_off:
            self.shared[name].tensor.requires_grad_(True)
        self._switched_off = set()
        self.vectors = {}

    def _begin_training(self, fragment: str) -> None:
        for name in self._names[fragment]:
            if name in self._others:
                continue
            self.shared[name].prepare_training()
            if name in self._switched_off:
                self.shared[name].tensor.requires_grad_(True)
                self._switched_off.remove(name)

    @torch.no_grad()
    def move(self, what: str, fragment: str, share: Callable[[Tensor], None]) -> None:
        """Weights into a fragment's vector (``snapshot``), from it (``shift``, ``load``), or both
        (``swap``).

        ``share``: gives all ranks the first one's vector.
        """
        vector_N, tensors = self.vectors[fragment]
        if what != "snapshot":
            share(vector_N)
        if what == "load":
            self._begin_training(fragment)
        device = tensors[0][0].tensor.device  # a GPU gets or gives it in one piece
        if what == "snapshot" and device != vector_N.device:
            there_N = torch.empty_like(vector_N, device=device)
        else:
            there_N = vector_N.to(device)
        at = 0
        for one, rows in tensors:
            shape = one.shape_of(rows)
            values = there_N[at : at + prod(shape)].view(shape)
            at += values.numel()
            match what:
                case "snapshot":
                    one.copy_to(values, rows)
                case "shift":
                    one.shift(values, rows)
                case "load":
                    one.load(values, rows)
                    self._forget_bad_moments(one.tensor)
                case "swap":
                    one.copy_to(mine := torch.empty_like(values), rows)
                    one.load(values, rows)
                    values.copy_(mine)
        if what in ("snapshot", "swap") and there_N is not vector_N:
            vector_N.copy_(there_N)

    def _forget_bad_moments(self, tensor: Tensor) -> None:
        """Drops optimizer moments that are not finite: with them the weights would diverge again in
        the next step.
        """
        states = {} if self.optimizer is None else self.optimizer.state
        if not all(
            value.isfinite().all()
            for value in states.get(tensor, {}).values()
            if isinstance(value, Tensor)
        ):
            del states[tensor]

    def new_parameters(self) -> list[str]:
        """Names of those that are trained and not shared, since layers were unfrozen or replaced
        after the start. Each is named once.
        """
        shared = {id(one.tensor) for one in self.shared.values()}
        alone = [
            name
            for name, p in self.model.named_parameters()
            if p.requires_grad and id(p) not in shared
        ]
        new = [name for name in alone if name not in self._not_shared]
        self._not_shared.update(new)
        return new
