"""Random generators that give each tensor of a model its own stream."""

from __future__ import annotations

import hashlib

import torch


def make_generator(seed: int, name: str) -> torch.Generator:
    """Returns the generator for one tensor, so that draws do not depend on the order of tensors."""
    digest = hashlib.sha256(f"{seed}:{name}".encode()).digest()
    tensor_seed = int.from_bytes(digest[:8], "big") >> 1  # 63 bits
    return torch.Generator().manual_seed(tensor_seed)
