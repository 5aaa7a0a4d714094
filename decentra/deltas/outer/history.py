"""Converts what the defences remember about each peer to and from flat dicts of tensors."""

from collections.abc import Mapping

from torch import Tensor

from decentra.ids import PeerId

History = dict[str, Tensor]


def with_prefix[Key](prefix: object, tensors: Mapping[Key, Tensor]) -> History:
    """Returns the tensors under the names `prefix/name`."""
    return {f"{prefix}/{name}": tensor for name, tensor in tensors.items()}


def under_prefix(prefix: object, history: Mapping[str, Tensor]) -> History:
    """Returns the tensors that were passed to `with_prefix`."""
    start = f"{prefix}/"
    return {name.removeprefix(start): history[name] for name in history if name.startswith(start)}


def by_peer(prefix: str, history: Mapping[str, Tensor]) -> dict[PeerId, Tensor]:
    """Like `under_prefix`, for tensors that are named after peers."""
    return {PeerId(name): tensor for name, tensor in under_prefix(prefix, history).items()}
