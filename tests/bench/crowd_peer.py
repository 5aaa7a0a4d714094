"""A trainer of `crowd.py`, whose steps take time but hardly any CPU, as on an accelerator.

    python -m tests.bench.crowd_peer INVITE NAME FOLDER PAUSE_FILE

It makes no step while PAUSE_FILE exists.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

import decentra
from tests.support.plain_loop import print_line, weights_digest

WIDTH = 256
STEP_S = 0.5
INNER_STEPS = 2


def make_model() -> nn.Module:
    return nn.Linear(WIDTH, WIDTH, bias=False)


def main() -> None:
    invite, name, folder, pause_file = sys.argv[1:]
    torch.seed()
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    options = decentra.SidecarOptions(dir=folder, through_host=True)
    with decentra.Swarm(invite, model, optimizer, name=name, sidecar=options) as swarm:
        print_line("joined")
        while not swarm.is_over:
            time.sleep(STEP_S)
            if Path(pause_file).exists():
                continue
            inputs = torch.randn(4, WIDTH)
            nn.functional.mse_loss(model(inputs), inputs).backward()
            optimizer.step()
            optimizer.zero_grad()
    print_line(json.dumps({"weights": weights_digest(model.state_dict())}))


if __name__ == "__main__":
    main()
