"""A run's figures for other programs: for a member's training loop, and for Prometheus in its text
format 0.0.4.

``deploy/grafana.json`` is a dashboard of the latter.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import median
from typing import TYPE_CHECKING, Any

from decentra.ids import short
from decentra.protocol import log
from decentra.protocol.events import Role

if TYPE_CHECKING:
    from decentra.member.agent import Agent

OF_RUN = {
    "rounds_trunk": (
        "decentra_merges_total",
        "rounds of the run",
    ),
    "held_out_loss": (
        "decentra_held_out_loss",
        "loss of the shared model on text that members kept back, in nats per token",
    ),
    "num_live": ("decentra_members_connected", "members that are connected now"),
    "num_participating": (
        "decentra_members_training",
        "members with work in one of the last two merges",
    ),
    "num_tokens": ("decentra_tokens_total", "tokens that members trained on"),
}
OF_MEMBER = {
    "is_live": ("decentra_member_connected", "1 while the member is connected"),
    "num_steps": ("decentra_member_steps_total", "training steps"),
    "tokens_per_s": ("decentra_member_tokens_per_second", "training speed"),
    "loss": ("decentra_member_loss", "training loss on the member's own text, in nats per token"),
    "sent_bytes": ("decentra_member_sent_bytes_total", "bytes sent"),
    "received_bytes": ("decentra_member_received_bytes_total", "bytes received"),
}


def figures_of(agent: Agent) -> dict[str, float]:
    """How a member sees the run. Without ``loss`` while no member has one."""
    live, own = (
        [m for m in agent.connection.members.values() if m.is_live and m.role is Role.TRAINER],
        agent.counters(),
    )
    losses = [m.counters.loss for m in live if m.counters.loss is not None]
    # the others have yet to fetch the weights
    num_ready = sum(m.position > 0 or m.peer == agent.hello.peer for m in live)
    standings = list(agent.follower.standings.values())
    return {
        "members": num_ready,
        "rounds": log.num_rounds(standings),
        "run_tokens": log.num_tokens(standings),
        "sent_bytes": own.sent_bytes,
        "received_bytes": own.received_bytes,
        **({"loss": median(losses)} if losses else {}),
    }


def metrics(snap: Mapping[str, Any]) -> str:
    """Figures that are not known yet are left out."""
    run = _quoted(snap["name"])
    lines = [
        line
        for key, (name, help_text) in OF_RUN.items()
        for line in _family(name, help_text, [(f'run="{run}"', snap[key])])
    ]
    for key, (name, help_text) in OF_MEMBER.items():
        samples = [
            (f'run="{run}",member="{_quoted(m["name"])}",peer="{short(m["peer"])}"', m[key])
            for m in snap["members"]
        ]
        lines += _family(name, help_text, samples)
    return "\n".join(lines) + "\n"


def _family(name: str, help_text: str, samples: list[tuple[str, Any]]) -> Iterator[str]:
    yield f"# HELP {name} {help_text}"
    yield f"# TYPE {name} {'counter' if name.endswith('_total') else 'gauge'}"
    yield from (
        f"{name}{{{labels}}} {float(value)}" for labels, value in samples if value is not None
    )


def _quoted(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", " ")
