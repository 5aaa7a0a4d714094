"""A peer for tests.bench.round: exchanges the tensors of a run's model, and does nothing with
them in between, as the rivals' peers do.

python -m tests.bench.peer INVITE MANIFEST NAME [OPTION OF JOIN ...]
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch

import decentra
from decentra.config import manifest_from_bytes
from decentra.models.experts import unfreeze_experts
from decentra.models.scratch import build_model, make_config


def main(invite: str, manifest: str, name: str, *options: str) -> None:
    torch.set_num_threads(1)
    rules = manifest_from_bytes(Path(manifest).read_bytes())
    model = build_model(make_config(rules.model.config), rules.seed)
    unfreeze_experts(model)
    with torch.no_grad(), decentra.Swarm(invite, model, name=name, options=options) as swarm:
        while not swarm.is_over:
            for parameter in model.parameters():
                parameter.mul_(1.001)  # as unequal as deltas are
            swarm.step(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
