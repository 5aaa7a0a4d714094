"""Measures what one hostile peer costs three honest `decentra join` processes, with the defaults.

    python -m tests.bench.hostile_swarm [--json] [--only start,middle,end]

The hostile peer has an ordinary invite and talks to the real host. It comes when the others are
there, and for a third of the run it sends loud noise for each round and claims the most data. In
the last third it goes on after they have finished, and never says that it is done.

`over_honest` is the held-out loss of what `pull` gives over that of a run without it, minus 1.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForCausalLM, AutoTokenizer

from decentra.averaging.client import AveragingClient
from decentra.deltas.compression.packet import encode_packet
from decentra.deltas.fragments.layout import Layout, unpack_layout
from decentra.errors import DecentraError
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.invite import parse_invite
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.coordination.views import RunStatus
from decentra.protocol.messages import Counters, DeltaId, Heartbeat, Hello, Role
from decentra.protocol.requests import DeltaHeader, GetBlob, PutDeltas
from decentra.runtime.event_loop import run_in_background
from tests.adversarial.hosting import Guest
from tests.bench.commands import hosted_run, join_together, run_decentra, scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.e2e.chats import write_jsonl
from tests.integration.averaging.local_service import chunks_of
from tests.unit.pretrained import pretrained

HONEST = ("anna", "ben", "carl")
NUM_ROWS = 200  # of each honest peer
HELD_OUT = range(900, 964)
# The run's progress at which the attack begins and ends.
ATTACKS = {"start": (0.0, 1 / 3), "middle": (1 / 3, 2 / 3), "end": (2 / 3, 2.0)}
NOISE = 100.0
CLAIMED = 1 << 20  # tokens and steps
POLL_S = 0.25


def sentence(number: int) -> str:
    return f"the ferry number {number:03d} leaves the harbour at noon"


def held_out_loss(model: Any, base: Path) -> float:
    tokenizer = AutoTokenizer.from_pretrained(base)
    losses = []
    with torch.no_grad():
        for number in HELD_OUT:
            tokens_1T = tokenizer(sentence(number), return_tensors="pt").input_ids
            losses.append(float(model(input_ids=tokens_1T, labels=tokens_1T).loss))
    return sum(losses) / len(losses)


async def send_noise(guest: Guest, layout: Layout, status: RunStatus) -> None:
    """Offers a delta for the current round of each fragment. Offering it again changes nothing."""
    state = status.state
    headers = []
    packets = []
    for fragment in layout.fragments:
        fragment_state = state.fragment_states[fragment.id]
        noise_N = NOISE * torch.randn(fragment.num_elements)
        packet = encode_packet(fragment, noise_N, state.manifest.codec_name)
        delta_id = DeltaId(
            process="p",
            sequence_number=fragment_state.entry,
            num_rollbacks=fragment_state.num_rollbacks,
            term_id=state.term.id,
            epochs=status.swarm.clock.max_epochs,
        )
        tokens = (CLAIMED,) * len(fragment.parts)
        headers.append(DeltaHeader(fragment.id, delta_id, tokens, len(packet), CLAIMED, CLAIMED))
        packets.append(packet)
    with suppress(DecentraError):
        await guest.client.upload(PutDeltas(tuple(headers)), chunks_of(*packets))


async def attack(invite_text: str, begin: float, end: float) -> int:
    """Attacks between two values of the run's progress, and returns the deltas that counted."""
    invite = parse_invite(invite_text)
    key = Keypair.generate()
    trust = TrustChain(invite.run_id, invite.run_public)
    guest = Guest(key, AveragingClient(invite.services, trust, key=key, token=invite.token))
    async with AsyncExitStack() as stack:
        stack.push_async_callback(guest.client.close)
        manifest, _ = await guest.client.describe()
        await guest.client.join(Role.TRAINER, "p", "mallory")
        layout = unpack_layout(await guest.download(GetBlob(manifest.layout_digest)), manifest)
        merged = set()
        while True:
            status = await guest.client.status(manifest)
            progress = status.state.progress or 0.0
            merged |= set(status.state.merged_deltas.get(key.peer_id, {}).items())
            if status.state.is_over:
                return len(merged)
            present = {peer.name for peer in status.swarm.peers if peer.position}
            if progress >= begin and present >= set(HONEST) and guest.session is None:
                hello = Hello(key.peer_id, "p", Role.TRAINER, "mallory", has_weights=True)
                guest.session = await guest.client.connect(hello)
                stack.push_async_callback(guest.session.close)
                run_in_background(stack, guest.record_views())
            if guest.session is not None:
                is_done = progress >= end
                await guest.session.send(Heartbeat(status.state.number, Counters(), is_done))
                if not is_done:
                    await send_noise(guest, layout, status)
            await asyncio.sleep(POLL_S)


async def run_swarm(root: Path, name: str) -> dict[str, Any]:
    """Trains with the attack of this name, if there is one."""
    options = {peer: ["--data", str(root / f"{peer}.jsonl")] for peer in HONEST}
    num_peers = len(HONEST) + (name == "start")
    with hosted_run(root / name, "--model", root / "base", "--peers", str(num_peers)) as invite:
        honest = asyncio.create_task(asyncio.to_thread(join_together, invite, options))
        num_deltas = await attack(invite, *ATTACKS[name]) if name in ATTACKS else 0
        await honest
        run_decentra("pull", invite, root / f"{name}-model")
    model = AutoPeftModelForCausalLM.from_pretrained(root / f"{name}-model")
    row = {"loss": held_out_loss(model, root / "base"), "hostile_deltas": num_deltas}
    report_progress(f"{name}: {row}")
    return row


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default=",".join(ATTACKS), help="comma-separated attacks")
    args = parser.parse_args()
    names = ["end"] if args.quick else args.only.split(",")

    with scratch_folder("hostile-swarm") as root:
        base = pretrained(root / "base", initializer_range=0.1)
        for index, peer in enumerate(HONEST):
            numbers = range(index * NUM_ROWS, (index + 1) * NUM_ROWS)
            write_jsonl(root / f"{peer}.jsonl", [{"text": sentence(n)} for n in numbers])
        base_loss = held_out_loss(AutoModelForCausalLM.from_pretrained(base), base)
        honest_loss = asyncio.run(run_swarm(root, "honest"))["loss"]
        rows = {name: asyncio.run(run_swarm(root, name)) for name in names}

    for row in rows.values():
        row["over_honest"] = row["loss"] / honest_loss - 1
    result = {
        "worst_over_honest": max(row["over_honest"] for row in rows.values()),
        "base_loss": base_loss,
        "honest_loss": honest_loss,
        "attacks": rows,
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
