"""A peer for `tests.bench.pace`. Its steps add noise to the weights, and sleep for the rest.

    python -m tests.bench.pace_peer INVITE MANIFEST FOLDER STEP_S

After its first step, the peer creates FOLDER/trace. That file gets a line of JSON for each transfer
of weights between the trainer and its sidecar.
"""

import json
import random
import sys
import time
from itertools import cycle
from pathlib import Path
from typing import TextIO

import torch

import decentra
from decentra.config import manifest_from_bytes
from decentra.ipc import messages
from decentra.models.moe.experts import unfreeze_experts
from decentra.models.scratch import build_model, make_config
from decentra.swarm.session import SidecarSession

NOISE_STD = 1e-3
TOKENS_PER_STEP = 1000
NUM_PARTS = 5  # to save CPU time, a step changes only one of these parts of the model


def record_transfers(trace: TextIO) -> None:
    dispatch = SidecarSession._dispatch

    def record_and_dispatch(session: SidecarSession, event: messages.TrainerEvent) -> None:
        if isinstance(event, messages.TransferRequest):
            for fragment, kind in event.transfers.items():
                print(json.dumps([time.time(), kind, fragment]), file=trace, flush=True)
        dispatch(session, event)

    SidecarSession._dispatch = record_and_dispatch


def main(invite: str, manifest_path: Path, folder: Path, step_s: float) -> None:
    torch.set_num_threads(1)
    manifest = manifest_from_bytes(manifest_path.read_bytes())
    model = build_model(make_config(manifest.model.config), manifest.seed)
    unfreeze_experts(model)
    parameters = list(model.parameters())
    parts = cycle([parameters[first::NUM_PARTS] for first in range(NUM_PARTS)])
    max_size = max(parameter.numel() for parameter in parameters)
    noise = NOISE_STD * torch.randn(2 * max_size, generator=torch.Generator().manual_seed(0))
    rng = random.Random(folder.name)
    sidecar = decentra.SidecarOptions(dir=folder, through_host=True, verbose=True, log_json=True)

    with torch.no_grad(), decentra.Swarm(invite, model, name=folder.name, sidecar=sidecar) as swarm:
        swarm.step(TOKENS_PER_STEP)
        record_transfers((folder / "trace").open("w"))
        ends_at = time.monotonic()
        while not swarm.is_over:
            for parameter in next(parts):
                offset = rng.randrange(max_size)
                parameter.add_(noise[offset : offset + parameter.numel()].view_as(parameter))
            time.sleep(max(0.0, ends_at - time.monotonic()))
            swarm.step(TOKENS_PER_STEP)
            ends_at = time.monotonic() + step_s  # transfers take time from training


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]), float(sys.argv[4]))
