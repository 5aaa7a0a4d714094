"""Implements `decentra.simulate`, which simulates decentralized training of any PyTorch model."""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain, repeat
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import ConcatDataset, DataLoader, Dataset

from decentra.deltas.outer.optimizers import OuterOptimizer
from decentra.errors import ConfigError
from decentra.ids import compute_digest
from decentra.runs.outer_optimizer import check_fits_mode
from decentra.runs.run_dir import RunDir
from decentra.runtime import activity
from decentra.simulation.arms import (
    Experiment,
    check_budget,
    count_steps,
    read_initial_weights,
    run_arms,
)
from decentra.simulation.report import ALL_PEERS, ARMS, Metrics, SimulationReport
from decentra.simulation.swarm import Learner, SimulatedModel
from decentra.swarm.allowances import Allowance, parse_allowances
from decentra.swarm.counting import get_length
from decentra.swarm.weight_copies import WeightCopyDetector


def simulate(
    run: str | Path,
    model: nn.Module,
    train: Mapping[str, Dataset[Any]],
    test: Mapping[str, Dataset[Any]],
    *,
    optimizer: Callable[[Iterable[Tensor]], Optimizer],
    loss: Callable[[nn.Module, Any], Tensor],
    evaluate: Callable[[nn.Module, DataLoader[Any]], Metrics],
    parameters: Iterable[Tensor] | None = None,
    epochs: float | None = None,
    batch_size: int = 32,
    collate_fn: Callable[[list[Any]], Any] | None = None,
    outer_optimizer: OuterOptimizer | None = None,
    arms: Collection[str] = ARMS,
    num_seeds: int = 1,
    results: str | Path | None = None,
    allow: Allowance | Collection[Allowance] = (),
) -> SimulationReport:
    """Compares federated training with centralised and local-only training, in one process.

    These three setups are called *arms*, and are named "together", "pooled" and "alone". The
    simulated peers run sequentially on `model`, which is modified in place. On return, it holds the
    weights of the last arm. To use a different training loop, pass a `simulation.arms.Experiment`
    to `run_arms`.

    In the "together" arm, each peer is trained and evaluated with its own copy of the run's
    personal (not averaged) tensors.

    Args:
        run: A run folder created by `Swarm.create(folder, model)`. It is not modified.
        model: The model that the run was created with.
        train: The training datasets, keyed by peer name.
        test: The test datasets for some or all of the peers, keyed by peer name.
        optimizer: A function that creates a peer's inner optimizer from the model's parameters.
        loss: A function that returns the model's loss on a batch.
        evaluate: A function that returns the model's test metrics, such as `{"accuracy": 0.9}`.
        parameters: The parameters to average across peers, as passed to `Swarm.create`.
        epochs: The number of epochs that each peer trains for. Defaults to the run's setting.
        batch_size: The number of examples per step.
        collate_fn: The collate function passed to each `DataLoader`.
        outer_optimizer: Overrides the run's outer optimizer. It does not have to be installed as
            a plugin.
        arms: The arms to train: any of "together", "pooled" and "alone".
        num_seeds: The number of seeds per arm. Each seed shuffles the data differently.
        results: A cache folder. Later calls reuse the results of finished arms. Use a new
            folder after changing the dataset contents, `optimizer`, `loss` or `evaluate`.
        allow: The checks to switch off, as for `Swarm`.

    Returns:
        The simulation report. Print it to see the results as tables.

    Raises:
        ConfigError: If the run has no fixed number of rounds, if the model or data do not match
            the run, or if a real peer would reject the optimizer or the training.
        TrainingError: If training diverges.
    """
    allowed = parse_allowances(allow)
    run_dir = RunDir(Path(run))
    manifest = run_dir.manifest()
    check_budget(manifest)
    if outer_optimizer is not None:
        kind = type(outer_optimizer)
        check_fits_mode(kind, kind.__name__, manifest)
    _check_data(train, test)
    if epochs is not None and not (manifest.is_sync and 0 < epochs < math.inf):
        raise ConfigError(
            f"epochs={epochs}: expected a positive number, and a run from "
            'Swarm.create(..., mode="sync")'
        )
    num_epochs = epochs or manifest.stop.epochs or 1

    def make_learner(peers: Sequence[str], seed: int) -> Learner:
        loader: DataLoader[Any] = DataLoader(
            ConcatDataset([train[peer] for peer in peers]),
            batch_size,
            shuffle=True,
            collate_fn=collate_fn,
            generator=torch.Generator().manual_seed(seed),
        )
        batches = chain.from_iterable(repeat(loader))
        inner_optimizer = optimizer(model.parameters())
        watched_tensors = {} if "weight_copies" in allowed else shared_model.tensors.roles.shared
        copies = WeightCopyDetector(watched_tensors, [inner_optimizer])

        def step(_number: int) -> float:
            model.train()
            model.zero_grad()
            batch_loss = loss(model, next(batches))
            torch.autograd.backward(batch_loss)
            copies.before_step()
            inner_optimizer.step()
            copies.after_step()
            return batch_loss.item()

        return Learner(step, count_steps(manifest, len(peers), math.ceil(num_epochs * len(loader))))

    @torch.no_grad()
    def evaluate_on(rows: Dataset[Any]) -> Metrics:
        values = evaluate(model.eval(), DataLoader(rows, batch_size, collate_fn=collate_fn))
        return {key: float(value) for key, value in values.items()}

    def evaluate_all() -> dict[str, Metrics]:
        metrics: dict[str, Metrics] = {}
        for name, rows in test.items():
            if shared_model.has_per_peer_tensors:
                shared_model.switch_to(name)
            metrics[name] = evaluate_on(rows)
        if shared_model.has_per_peer_tensors:
            return metrics | {ALL_PEERS: _mean_by_rows(metrics, test)}
        return metrics | {ALL_PEERS: evaluate_on(ConcatDataset(test.values()))}

    shared_model = SimulatedModel(model, run_dir.layout(manifest), parameters)
    shared_model.tensors.allows_unshared_changes = "unshared_changes" in allowed
    experiment = Experiment(
        manifest=manifest,
        model=shared_model,
        initial_weights=read_initial_weights(run_dir, manifest),
        peers=list(train),
        make_learner=make_learner,
        evaluate=evaluate_all,
        optimizer=outer_optimizer,
    )
    sizes = [(name, get_length(rows)) for name, rows in [*train.items(), *test.items()]]
    inputs = repr((manifest.run_id(), sizes, num_epochs, batch_size, outer_optimizer))
    folder = None if results is None else Path(results) / compute_digest(inputs.encode())[:16]
    with activity.announce("simulating"):
        return run_arms(experiment, arms, num_seeds, folder)


def _mean_by_rows(metrics: Mapping[str, Metrics], test: Mapping[str, Dataset[Any]]) -> Metrics:
    num_rows = [get_length(test[name]) or 0 for name in metrics]
    keys = next(iter(metrics.values()))
    return {key: fmean([values[key] for values in metrics.values()], num_rows) for key in keys}


def _check_data(train: Mapping[str, Dataset[Any]], test: Mapping[str, Dataset[Any]]) -> None:
    if not test or not test.keys() <= train.keys():
        raise ConfigError(
            f"test: expected a non-empty subset of the keys {list(train)}, got {list(test)}"
        )
    for name, rows in [*train.items(), *test.items()]:
        if not get_length(rows):
            raise ConfigError(f"{name}: expected a dataset with a length and at least one row")
