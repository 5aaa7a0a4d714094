"""A peer with 250 rows beside one with 20,000: what should the small one do after its plateau?

    python -m tests.bench.small_and_large [--seed 0] [--max-steps 3000]

One process, no network and no codec. An MLP predicts a byte from the six before it, and is first
pretrained on C++ headers. The small peer's rows are prose and the large peer's are code. Each
follows a `PlateauSchedule`, and a round adds up their deltas, as `outer.lr = 2` does for two peers.

Shapes: R rows, B rows of a batch, T bytes of a row, N parameters.
"""

from __future__ import annotations

import argparse
import copy
import json
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

from decentra.config import DataSpec
from decentra.data.domains import read_embedded_domain
from decentra.recipes.plateau import FLOOR, PlateauSchedule

CONTEXT_BYTES = 6
ROW_BYTES = 24
BATCH_SIZE = 8
PEAK_LR = 3e-3
INNER_STEPS = 5
EVALUATION_STEPS = 15
PRETRAINING_STEPS = 500
NUM_HELD_OUT_ROWS = 24  # for the schedule
NUM_TEST_ROWS = 500  # for the results

# Takes the schedule's factor and whether it has converged, and returns the factor to train with.
Policy = Callable[[float, bool], float]
POLICIES: dict[str, Policy] = {
    "constant rate": lambda _factor, _has_converged: 1.0,
    "stays at the floor": lambda factor, has_converged: FLOOR if has_converged else factor,
    "stops": lambda factor, has_converged: 0.0 if has_converged else factor,
    "holds its training loss": lambda factor, _has_converged: factor,
}


def read_rows(domain: str, num_rows: int) -> Tensor:
    """Returns random rows of an embedded domain, int64 [R, T]."""
    spec = DataSpec(bytes_per_domain=max(400_000, (num_rows + 2000) * ROW_BYTES))
    text = read_embedded_domain(domain, spec).train
    all_rows_RT = torch.tensor(list(text)).unfold(0, ROW_BYTES, ROW_BYTES) % 128
    return all_rows_RT[torch.randperm(len(all_rows_RT))[:num_rows]]


def loss_of(model: nn.Module, rows_BT: Tensor) -> Tensor:
    windows = rows_BT.unfold(1, CONTEXT_BYTES + 1, 1).flatten(0, 1)
    return nn.functional.cross_entropy(model(windows[:, :-1]), windows[:, -1])


@torch.no_grad()
def load_weights(model: nn.Module, weights_N: Tensor) -> None:
    nn.utils.vector_to_parameters(weights_N.clone(), model.parameters())


class LocalPeer:
    """A model, its optimizer and its rows."""

    def __init__(self, model: nn.Module, rows_RT: Tensor) -> None:
        self.model = copy.deepcopy(model)
        self.optimizer = torch.optim.Adam(self.model.parameters(), fused=True)
        self.test_RT = rows_RT[:NUM_TEST_ROWS]
        self.held_out_RT = rows_RT[NUM_TEST_ROWS : NUM_TEST_ROWS + NUM_HELD_OUT_ROWS]
        self.train_RT = rows_RT[NUM_TEST_ROWS + NUM_HELD_OUT_ROWS :]
        self.schedule = PlateauSchedule(len(self.train_RT) // BATCH_SIZE, has_held_out=True)

    def train_step(self, step: int, factor: float) -> None:
        self.optimizer.param_groups[0]["lr"] = PEAK_LR * factor * min(1.0, step / 10)
        loss = loss_of(self.model, self.train_RT[torch.randint(len(self.train_RT), (BATCH_SIZE,))])
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self.schedule.add_training_loss(step, loss.item())


def pretrain() -> nn.Module:
    model = nn.Sequential(
        nn.Embedding(128, 16),
        nn.Flatten(),
        nn.Linear(16 * CONTEXT_BYTES, 192),
        nn.GELU(),
        nn.Linear(192, 128),
    )
    peer = LocalPeer(model, read_rows("headers", 10_000))
    for step in range(1, PRETRAINING_STEPS + 1):
        peer.train_step(step, 1.0)
    return peer.model


@torch.no_grad()
def exchange(peers: list[LocalPeer], weights_N: Tensor, step: int) -> Tensor:
    """Makes a round, evaluates its weights now and then, and returns them."""
    deltas = [parameters_to_vector(peer.model.parameters()) - weights_N for peer in peers]
    weights_N = weights_N + sum(deltas)
    for peer in peers:
        load_weights(peer.model, weights_N)
        if step % EVALUATION_STEPS == 0:
            peer.schedule.add_point(step, loss_of(peer.model, peer.held_out_RT).item())
    return weights_N


def train(model: nn.Module, data: list[Tensor], policy: Policy, max_steps: int) -> dict[str, list]:
    """Trains for `max_steps` even if all have converged, as while a run waits for another peer."""
    peers = [LocalPeer(model, rows_RT) for rows_RT in data]
    weights_N = parameters_to_vector(model.parameters()).detach()
    losses_at_end = None

    def test_losses() -> list[float]:
        return [round(loss_of(peer.model, peer.test_RT).item(), 3) for peer in peers]

    for step in range(1, max_steps + 1):
        for peer in peers:
            factor = peer.schedule.advance(step)
            peer.train_step(step, policy(factor, peer.schedule.has_converged(step)))
        if step % INNER_STEPS:
            continue
        weights_N = exchange(peers, weights_N, step)
        if losses_at_end is None and all(peer.schedule.has_converged(step) for peer in peers):
            losses_at_end = [step, *test_losses()]
    return {
        "decay_steps": [peer.schedule.decay_step for peer in peers],
        "step_and_losses_at_end": losses_at_end or [],
        "last_losses": test_losses(),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--max-steps", type=int, default=3000)
    args = parser.parse_args()
    torch.manual_seed(args.seed)
    model = pretrain()
    num_unseen = NUM_TEST_ROWS + NUM_HELD_OUT_ROWS
    small_RT = read_rows("prose", 250 + num_unseen)
    large_RT = read_rows("code", 20_000 + num_unseen)
    for label, data in (("alone", [small_RT]), ("together", [small_RT, large_RT])):
        for name, policy in POLICIES.items():
            torch.manual_seed(args.seed)
            result = train(model, data, policy, args.max_steps)
            print(json.dumps({"small_peer": f"{label}, {name}", **result}), flush=True)


if __name__ == "__main__":
    main()
