"""Runs a `decentra` command whose training steps take long and cost little, as on an accelerator.

    python -m tests.bench.homes_peer join INVITE ...

While the file in `PAUSE_VARIABLE` exists, the current step does not end, so the peer is idle. The
peer also uses the DHT once in `IDLE_S`, about twice as often as usual. So a count of its traffic
over that time includes the DHT's rare work.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

from decentra.cli.main import main
from decentra.peer.network import directory
from decentra.protocol import timing

PAUSE_VARIABLE = "HOMES_PAUSE_FILE"
STEP_S = 5.0
IDLE_S = 240.0


def _prolong_step(*_: object) -> None:
    time.sleep(STEP_S)
    while Path(os.environ[PAUSE_VARIABLE]).exists():
        time.sleep(1.0)


if __name__ == "__main__":
    directory.PUBLISH_EVERY_S = min(directory.PUBLISH_EVERY_S, IDLE_S)
    timing.EXPIRY_S = min(timing.EXPIRY_S, IDLE_S)  # the time between two lookups
    register_optimizer_step_post_hook(_prolong_step)
    main()
