"""Which expert serves what, as colours: a text in the terminal, and a heat map of domains and
experts. Data in, renderables out.
"""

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


def colour(expert: int) -> str:
    return PALETTE[expert % len(PALETTE)]


def coloured(pieces: Sequence[tuple[int, str]]) -> Text:
    """(expert, text) of neighbouring tokens, and which colour is whose."""
    legend = [(expert, f" {expert} ") for expert in sorted({expert for expert, _ in pieces})]
    text, shown = (
        [(without_escapes(piece), f"black on {colour(expert)}") for expert, piece in some]
        for some in (pieces, legend)
    )
    return Text.assemble(*text, "\n", *shown)


def heat_map(share: Mapping[str, Sequence[float]]) -> Table:
    """Rows are domains, columns experts; the share of a domain's tokens as a shade and a number."""
    table = Table(box=None, pad_edge=False, header_style="dim")
    table.add_column("domain")
    width = max(map(len, share.values()), default=0)
    for expert in range(width):
        table.add_column(str(expert), justify="right")
    top = max((max(row) for row in share.values()), default=1.0) or 1.0
    for domain, row in share.items():
        cells = [
            Text(
                f"{value:.0%}",
                f"white on rgb({30 + int(150 * value / top)},60,{160 - int(120 * value / top)})",
            )
            for value in row
        ]
        table.add_row(domain, *cells)
    return table
