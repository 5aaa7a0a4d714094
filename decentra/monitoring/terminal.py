"""A snapshot as tables for the terminal. Pure: data in, rich renderables out."""

from __future__ import annotations

from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from decentra.ids import DENSE, ROUTER, ModuleId, experts_of, format_experts
from decentra.monitoring.snapshot import describe_shares


def render(snap: dict[str, Any], *, with_modules: bool = False) -> RenderableType:
    """How the run is, its peers, and what it waits for; ``with_modules``: also each part of the
    model.
    """
    parts: list[RenderableType] = [_headline(snap), Text(), peers_table(snap)]
    return Group(*parts, Text(), modules_table(snap)) if with_modules else Group(*parts)


def _ordered(snap: dict[str, Any]) -> list[dict[str, Any]]:
    """Trunk, router, experts by number."""

    def place(module: dict[str, Any]) -> tuple[bool, bool, tuple[int, ...]]:
        name: ModuleId = module["module"]
        return name != DENSE, name != ROUTER, experts_of(name)

    return sorted(snap["modules"], key=place)


def _label(module: dict[str, Any], fragment: dict[str, Any]) -> str:
    return str(fragment["fragment"] if len(module["fragments"]) > 1 else module["module"])


def _headline(snap: dict[str, Any]) -> Text:
    text = Text.assemble((snap["name"], "bold"), f": {snap['headline']}")
    if snap["reason"]:
        text.append(f" ({snap['reason']})", "dim")
    if not snap["is_over"]:
        text.append(f"\n{snap['round']['reason'][:1].upper()}{snap['round']['reason'][1:]}", "dim")
    text.append(f"\nrun {snap['run'][:12]}: {count(snap['num_tokens'])} tokens", "dim")
    if snap["has_fixed_shares"]:
        text.append(f"\n{describe_shares(snap)}")
    elif snap["experts_without_peers"] and not snap["is_over"]:
        few = ", ".join(map(str, snap["experts_without_peers"]))
        text.append(
            f"\nexperts that no peer trains: {few}; the run goes on, another peer would take them",
            "yellow",
        )
    if snap["clipping"]:
        text.append(f"\n{snap['clipping']}", "yellow")
    return text


def peers_table(snap: dict[str, Any]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    has_state, has_experts = not snap["is_over"], len(snap["tokens_per_expert"]) > 1
    for name in ("peer", *["state"] * has_state, *["experts"] * has_experts):
        table.add_column(name)
    for name in ("steps", "tokens/s", "loss", "sent", "received"):
        table.add_column(name, justify="right", no_wrap=True)
    for m in snap["peers"]:
        is_trainer = m["role"] == "trainer"
        state = (m["state"] or "connecting") if m["is_live"] else "away"
        table.add_row(
            Text(m["name"] or m["peer"][-8:], "bold" if m["is_live"] else "dim"),
            *[state] * has_state,
            *[_experts(m)] * has_experts,
            count(m["num_steps"]) if is_trainer else "",
            f"{m['tokens_per_s']:.0f}" if is_trainer and m["is_live"] else "",
            "" if m["loss"] is None else f"{m['loss']:.3f}",
            size(m["sent_bytes"]),
            size(m["received_bytes"]),
        )
    return table


def modules_table(snap: dict[str, Any]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    table.add_column("part of the model", no_wrap=True)
    table.add_column("trained by")
    for name in ("merges", "tokens"):
        table.add_column(name, justify="right", no_wrap=True)
    for module in _ordered(snap):
        for f in module["fragments"]:
            table.add_row(
                _label(module, f),
                ", ".join(module["trained_by"]) or _untrained(snap, module),
                str(f["rounds"]),
                count(f["num_tokens"]),
            )
    return table


def _untrained(snap: dict[str, Any], module: dict[str, Any]) -> Text:
    """Says why no present peer trains a module. With fixed shares that is no fault."""
    experts = experts_of(module["module"])
    if not snap["has_fixed_shares"] or not experts:
        return Text("no peer", "red")
    owners = [share["name"] for share in snap["shares"] if experts[0] in share["experts"]]
    return Text(f"{', '.join(owners)} (away)" if owners else "no owner", "dim")


def _experts(peer: dict[str, Any]) -> str:
    return format_experts(peer["experts"])


def count(number: int) -> str:
    """1234567 -> 1.23M."""
    for unit, scale in (("G", 1e9), ("M", 1e6), ("k", 1e3)):
        if number >= scale * 10 or (unit != "k" and number >= scale):
            return f"{number / scale:.3g}{unit}"
    return str(number)


def size(num_bytes: float) -> str:
    for unit, scale in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if num_bytes >= scale:
            return f"{num_bytes / scale:.3g} {unit}"
    return f"{num_bytes:.0f} B"
