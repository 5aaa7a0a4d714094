"""A run's figures for other programs: for a peer's training loop, and for Prometheus in its text
format 0.0.4.

``deploy/grafana.json`` is a dashboard of the latter.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from decentra.ids import short

OF_RUN = {
    "num_rounds": (
        "decentra_merges_total",
        "rounds of the run",
    ),
    "held_out_loss": (
        "decentra_held_out_loss",
        "loss of the shared model on text that peers kept back, in nats per token",
    ),
    "num_live": ("decentra_peers_connected", "peers that are connected now"),
    "num_participating": (
        "decentra_peers_training",
        "peers with work in one of the last two merges",
    ),
    "num_tokens": ("decentra_tokens_total", "tokens that peers trained on"),
}
OF_PEER = {
    "is_live": ("decentra_peer_connected", "1 while the peer is connected"),
    "num_steps": ("decentra_peer_steps_total", "training steps"),
    "tokens_per_s": ("decentra_peer_tokens_per_second", "training speed"),
    "loss": ("decentra_peer_loss", "training loss on the peer's own text, in nats per token"),
    "sent_bytes": ("decentra_peer_sent_bytes_total", "bytes sent"),
    "received_bytes": ("decentra_peer_received_bytes_total", "bytes received"),
}


def metrics(snap: Mapping[str, Any]) -> str:
    """Figures that are not known yet are left out."""
    run = _quoted(snap["name"])
    lines = [
        line
        for key, (name, help_text) in OF_RUN.items()
        for line in _family(name, help_text, [(f'run="{run}"', snap[key])])
    ]
    for key, (name, help_text) in OF_PEER.items():
        samples = [
            (f'run="{run}",peer="{_quoted(m["name"])}",peer="{short(m["peer"])}"', m[key])
            for m in snap["peers"]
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
