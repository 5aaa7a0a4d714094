"""Renders the routing of a mixture for the terminal. It prints nothing itself."""

from __future__ import annotations

from collections.abc import Sequence

from rich.text import Text

from decentra.errors import without_escapes

PALETTE = (
    "#4e79a7",
    "#f28e2b",
    "#59a14f",
    "#e15759",
    "#b07aa1",
    "#76b7b2",
    "#edc948",
    "#ff9da7",
    "#9c755f",
    "#bab0ac",
)


def colour_by_expert(spans: Sequence[tuple[int, str]]) -> Text:
    """Returns a text in the colours of its experts, with a legend below it.

    Args:
        spans: An expert, and the consecutive tokens that were routed to it, as text.
    """
    text = Text()
    for expert, span in spans:
        text.append(without_escapes(span), _expert_style(expert))
    text.append("\n")
    for expert in sorted({expert for expert, _ in spans}):
        text.append(f" {expert} ", _expert_style(expert))
    return text


def _expert_style(expert: int) -> str:
    return f"black on {PALETTE[expert % len(PALETTE)]}"
