"""A run's state as one plain dictionary, from the service's views; what ``status --json`` prints.
No I/O.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from statistics import median
from typing import Any

from decentra.config import Manifest
from decentra.ids import (
    FragmentId,
    PeerId,
    experts_of,
    format_experts,
    is_trained,
    module_of_fragment,
    short,
)
from decentra.protocol import log
from decentra.protocol.log import FragmentState, RunSummary
from decentra.protocol.messages import PeerView, Role, SwarmView

# a peer takes part when it has a delta in one of the newest entries, this many for each fragment
NUM_RECENT = 2
MAX_NAMED_OWNERS = 16  # in ``describe_shares``
OFTEN_CLIPPED = 0.5  # a share of a peer's recent deltas; honest ones are clipped now and then


def snapshot(manifest: Manifest, swarm: SwarmView, counts: RunSummary) -> dict[str, Any]:
    """Peers, modules, rounds and sums. Keys are stable; new ones may be added."""
    names = {m.peer: m.name or m.peer for m in swarm.peers}
    contributed = dict(counts.contributed)
    clipped = dict(counts.clipped)
    active = {
        peer
        for peer, number in contributed.items()
        if number > counts.num_commits - NUM_RECENT * len(counts.fragment_states)
    }
    live = [m for m in swarm.peers if m.is_live]
    trainers = [m for m in live if m.role is Role.TRAINER]
    losses = [m.counters.loss for m in trainers if m.counters.loss is not None]
    rounds = {one.fragment: one.num_updates for one in counts.fragment_states}
    now, first, at_s = counts.held_out or (None, None, None)
    frozen = manifest.placement.frozen_experts
    trained = [
        e
        for e in range(manifest.model.num_experts)
        if e not in frozen and any(e in experts_of(module_of_fragment(f)) for f in rounds)
    ]
    num_merges = log.num_rounds(counts.fragment_states)
    merged_tokens = log.num_tokens(counts.fragment_states)
    has_fixed_shares = manifest.placement.has_fixed_shares
    owned = {expert for share in swarm.shares for expert in share.experts}
    found = {
        "ok": True,
        "schema": 4,
        "run": manifest.run_id(),
        "name": manifest.name,
        "is_stopping": swarm.is_stopping,
        "is_over": swarm.is_over,
        "reason": swarm.reason,
        "num_live": len(live),
        "num_participating": len(active & {m.peer for m in live}),
        "round": {"number": counts.num_commits, "reason": _with_names(counts.reason, names)},
        "peers": [
            _peer(m, m.peer in active) | {"clipped_share": clipped.get(m.peer, 0.0)}
            for m in sorted(swarm.peers, key=lambda m: (m.role, m.name))
        ],
        "modules": _modules(counts.fragment_states, swarm),
        "contributed": {names.get(peer, peer): number for peer, number in contributed.items()},
        "experts_without_peers": [
            e for e in trained if not any(m.role is Role.TRAINER and e in m.experts for m in live)
        ],
        "has_fixed_shares": has_fixed_shares,
        "shares": _shares(swarm),
        "experts_without_owner": [e for e in trained if has_fixed_shares and e not in owned],
        "tokens_per_expert": tokens_per_expert(manifest, counts.fragment_states),
        "rounds_merged": num_merges,
        "num_rounds": num_merges,
        "rounds_least_expert": min(
            (n for f, n in rounds.items() if set(experts_of(module_of_fragment(f))) & set(trained)),
            default=0,
        ),
        "loss": round(median(losses), 4) if losses else None,
        "held_out_loss": now,
        "held_out_first_loss": first,
        "held_out_at": at_s,
        # counters begin anew with each process
        "num_tokens": max(merged_tokens, sum(m.counters.num_tokens for m in swarm.peers)),
        "sent_bytes": sum(m.counters.sent_bytes for m in swarm.peers),
        "received_bytes": sum(m.counters.received_bytes for m in swarm.peers),
        "log_entries": counts.position,
    }
    return found | {"headline": headline(found), "clipping": describe_clipping(found)}


def describe_clipping(snap: Mapping[str, Any]) -> str:
    """Names the peers whose deltas are often clipped, for people; empty if there are none."""
    peers = [
        f"{peer['name']} ({peer['clipped_share']:.0%})"
        for peer in snap["peers"]
        if peer["clipped_share"] >= OFTEN_CLIPPED
    ]
    if not peers:
        return ""
    return (
        f"Recent deltas were clipped: {', '.join(peers[:MAX_NAMED_OWNERS])}. "
        "Such a peer is much faster than the others, pulls against them, or sends false deltas. "
        "A run with outer.merge = 'mean' clips nothing."
    )


def headline(snap: dict[str, Any]) -> str:
    """How the run is, in a sentence or two."""
    held_out = snap["held_out_loss"], snap["held_out_first_loss"], snap["held_out_at"]
    better = (
        "" if None in held_out else " " + words_for_progress(*held_out, is_over=snap["is_over"])
    )
    merges = f"{snap['num_rounds']} {'merge' if snap['num_rounds'] == 1 else 'merges'} done"
    if snap["is_over"]:
        return f"The run is finished, with {merges}. 'decentra pull' gets the model.{better}"
    if snap["is_stopping"]:
        return f"The run is ending: its peers hand in their last work. {merges.capitalize()}."
    num_training = sum(
        m["role"] == "trainer" and m["is_live"] and m["position"] > 0 and m["state"] != "done"
        for m in snap["peers"]
    )
    if num_training == 0 and (
        num_new := sum(
            m["role"] == "trainer" and m["is_live"] and not m["position"] for m in snap["peers"]
        )
    ):
        return f"{num_new} {'peer downloads' if num_new == 1 else 'peers download'} the model. {merges.capitalize()}."
    if not num_training:
        return f"No peer trains now. {merges.capitalize()}; training goes on when a peer joins."
    return f"{num_training} {'peer trains' if num_training == 1 else 'peers train'}. {merges.capitalize()}.{better}"


def describe_shares(snap: Mapping[str, Any]) -> str:
    """Returns who owns which experts, for people; empty where placement moves."""
    owners = [
        f"{share['name']} {format_experts(share['experts'])}"
        for share in snap["shares"][:MAX_NAMED_OWNERS]
    ]
    num_unnamed = len(snap["shares"]) - len(owners)
    if num_unnamed:
        owners.append(f"{num_unnamed} more")
    sentences = []
    if owners:
        sentences.append(f"Owners of experts: {'; '.join(owners)}.")
    if snap["experts_without_owner"]:
        ownerless = format_experts(snap["experts_without_owner"])
        sentences.append(f"Experts without an owner stay the base model's: {ownerless}.")
    return " ".join(sentences)


def words_for_progress(now: float, first: float, at_s: float, *, is_over: bool = False) -> str:
    """Whether the shared model gets better. ``at_s``: Unix time of the last measurement. Peers
    measure the final weights only after they have left.
    """
    when = f"{datetime.fromtimestamp(at_s).astimezone():%-d %B, %H:%M}{', before the run ended' * is_over}"
    return f"The shared model's loss on text that no peer trains on: {now:.2f} ({when}), at first {first:.2f}."


def tokens_per_expert(manifest: Manifest, fragment_states: tuple[FragmentState, ...]) -> list[int]:
    """Tokens routed to each expert inside merged rounds."""
    tokens = [0] * manifest.model.num_experts
    for one in fragment_states:
        for expert, num_tokens in zip(
            experts_of(module_of_fragment(one.fragment)), one.tokens, strict=False
        ):
            tokens[expert] = max(tokens[expert], num_tokens)
    return tokens


def _peer(m: PeerView, is_participating: bool) -> dict[str, Any]:
    c = m.counters
    return {
        "peer": m.peer,
        "name": m.name,
        "role": str(m.role),
        "is_live": m.is_live,
        "is_participating": is_participating,
        "experts": list(m.experts),
        "state": c.state,
        "num_steps": c.num_steps,
        "num_tokens": c.num_tokens,
        "tokens_per_s": round(c.tokens_per_s, 1),
        "loss": c.loss,
        "sent_bytes": c.sent_bytes,
        "received_bytes": c.received_bytes,
        "max_up": c.max_up,
        "position": m.position,
        "addresses": list(m.addresses),
    }


def _shares(swarm: SwarmView) -> list[dict[str, Any]]:
    present = {peer.peer for peer in swarm.peers if peer.is_live}
    return [
        {
            "peer": share.peer,
            "name": share.name,
            "experts": list(share.experts),
            "is_live": share.peer in present,
        }
        for share in swarm.shares
    ]


def _with_names(reason: str, names: dict[PeerId, str]) -> str:
    """The service speaks of peers by the end of their id; people know them by name."""
    by_id = {short(peer): name for peer, name in names.items()}
    # in one pass: a name may contain the ids of other peers
    return re.sub(r"[\w-]+", lambda word: by_id.get(word[0], word[0]), reason)


def _modules(fragment_states: tuple[FragmentState, ...], swarm: SwarmView) -> list[dict[str, Any]]:
    modules: dict[str, dict[str, Any]] = {}
    for one in fragment_states:
        module = module_of_fragment(one.fragment)
        trained_by = [
            m.name
            for m in swarm.peers
            if m.role is Role.TRAINER and m.is_live and is_trained(module, m.experts)
        ]
        known = modules.setdefault(
            module, {"module": module, "trained_by": trained_by, "fragments": []}
        )
        known["fragments"].append(
            {
                "fragment": FragmentId(one.fragment),
                "rounds": one.num_updates,
                "weights": one.weights,
                "num_tokens": one.num_tokens,
            }
        )
    return list(modules.values())
