"""Tells embeddings, routers and hidden matrices apart, by their names and shapes."""

from __future__ import annotations

import re
from collections.abc import Sequence

_TOKEN_TABLE_NAME = re.compile(r"embed|lm_head|\bw[tp]e\.")
_ROUTER_NAME = re.compile(r"\b(gate|router)\.(\w+\.)?weight$")


def is_hidden_matrix(name: str, shape: Sequence[int]) -> bool:
    """Returns whether a tensor is a matrix inside a layer.

    Embeddings, the output head and routers are not: each of their rows belongs to one token or
    expert.
    """
    is_matrix = len(shape) == 2 and min(shape) > 1
    return is_matrix and not is_token_table(name) and not is_router(name)


def is_token_table(name: str) -> bool:
    """Returns whether a parameter is an embedding or an output head, by the usual names."""
    return _TOKEN_TABLE_NAME.search(name) is not None


def is_router(name: str) -> bool:
    """Returns whether a parameter is a router's matrix, by the names that transformers uses."""
    return _ROUTER_NAME.search(name) is not None
