"""Renders the routing of a mixture for the terminal. It prints nothing itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich.table import Table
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


def heat_map(shares_by_domain: Mapping[str, Sequence[float]]) -> Table:
    """Returns a table with a row for each domain and a column for each expert.

    Args:
        shares_by_domain: For each domain, the share of its tokens that each expert gets.
    """
    table = Table(box=None, pad_edge=False, header_style="dim")
    table.add_column("domain")
    num_experts = max(map(len, shares_by_domain.values()), default=0)
    for expert in range(num_experts):
        table.add_column(str(expert), justify="right")

    max_share = max(map(max, shares_by_domain.values()), default=0.0) or 1.0
    for domain, shares in shares_by_domain.items():
        cells = [Text(f"{share:.0%}", _heat_style(share / max_share)) for share in shares]
        table.add_row(domain, *cells)
    return table


def _expert_style(expert: int) -> str:
    return f"black on {PALETTE[expert % len(PALETTE)]}"


def _heat_style(heat: float) -> str:
    """Goes from blue at 0 to red at 1."""
    red = 30 + int(150 * heat)
    blue = 160 - int(120 * heat)
    return f"white on rgb({red},60,{blue})"
