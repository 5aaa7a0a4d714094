"""Seeded runs in one process, which a refactoring must leave as they are.

They cover the model, the inner optimizer, the codecs, clipping and the outer step. The test
compares losses, because the last bits of a matrix product depend on the CPU. On one machine the
digests are exact, too:

    python -m tests.unit.test_seeded_run           # compares the digests
    python -m tests.unit.test_seeded_run --write   # after a change on purpose
"""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from decentra.ids import compute_digest
from decentra.models.evaluate import evaluate
from tests.support.pretraining import Pretraining
from tests.support.tiny import CONFIG

RECORD = Path(__file__).parent / "stored" / "seeded_runs.json"
NUM_ROUNDS = 6
LOSS_TOLERANCE = 0.01  # with and without vector instructions the losses differ by up to 0.2 %
# Not the embedded domains: those are read from the machine, and differ between machines.
TEXTS = {
    "sums": "".join(f"{n} + {n} = {2 * n}\n" for n in range(500)),
    "squares": "".join(f"the square of {n} is {n * n}. " for n in range(500)),
    "hex": "".join(f"0x{n * 7919:x}, " for n in range(500)),
}
INT2 = {"name": "int2", "error_decay": 0}
SYNC = {"mode": "sync", "stop": {"epochs": 1}}
SETTINGS: dict[str, dict[str, Any]] = {
    # The outer rules and the codec that `init` gives a sync run: for an adapter, and from scratch.
    "whitened_sum": SYNC | {"outer": {"optimizer": "whitened_sum", "lr": None}, "codec": INT2},
    "adaptive_sum": SYNC | {"outer": {"optimizer": "adaptive_sum", "lr": None}, "codec": INT2},
    "sparse": {"codec": {"name": "topk256"}, "outer": {"options": {"momentum": 0.7}}},
    "int8": {"codec": {"name": "int8", "error_decay": 0}, "outer": {"clipping": False}},
    "int4": {"codec": {"name": "int4", "error_decay": 0}},
}


class SeededWindows:
    """Draws windows of one text, in place of a peer's own data."""

    def __init__(self, text: str, seq_len: int) -> None:
        self._windows = torch.tensor(list(text.encode())).unfold(0, seq_len + 1, 1)
        self._generator = torch.Generator().manual_seed(0)

    def next_batch(self, batch_size: int) -> torch.Tensor:
        starts = torch.randint(len(self._windows), (batch_size,), generator=self._generator)
        return self._windows[starts]


def run_seeded(name: str) -> dict[str, Any]:
    """Returns the loss and the digest of the weights after each round of three peers."""
    values = {
        "name": "seeded",
        "model": {"config": CONFIG},
        "sft": {"max_length": 32, "per_device_train_batch_size": 4, "warmup_steps": 2},
        "rounds": {"inner_steps": 3, "up": "1gbit"},
        **SETTINGS[name],
    }
    run = Pretraining(values, NUM_ROUNDS)
    manifest = run.manifest
    learners = {}
    for index, text in enumerate(TEXTS.values()):
        learner = run.learner(SeededWindows(text, manifest.max_length))
        learners[f"peer-{index}"] = learner
    swarm = run.swarm(learners)
    held_out = "".join(text[:200] for text in TEXTS.values())
    held_out_tokens = torch.tensor(list(held_out.encode()))

    losses = []
    digests = []
    for _ in range(NUM_ROUNDS):
        swarm.run_round()
        run.model.load(swarm.weights)
        model = run.model.module
        losses.append(evaluate(model, held_out_tokens, manifest.max_length))
        values_N = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        digests.append(compute_digest(values_N.numpy().tobytes())[:16])
    return {"losses": losses, "digests": digests}


@pytest.mark.parametrize("name", SETTINGS)
def test_a_seeded_run_has_its_recorded_losses(name: str) -> None:
    recorded = json.loads(RECORD.read_text())[name]
    assert run_seeded(name)["losses"] == pytest.approx(recorded["losses"], rel=LOSS_TOLERANCE)


def main() -> None:
    torch.set_num_threads(1)
    runs = {name: run_seeded(name) for name in SETTINGS}
    if "--write" in sys.argv:
        RECORD.write_text(json.dumps(runs, indent=2) + "\n")
    elif runs == json.loads(RECORD.read_text()):
        print("All losses and digests are the recorded ones.")
    else:
        sys.exit(f"The runs differ from {RECORD.name}: {json.dumps(runs)}")


if __name__ == "__main__":
    main()
