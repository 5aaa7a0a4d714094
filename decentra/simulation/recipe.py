"""Simulates a run that uses the recipe, the built-in training script of `decentra join`.

The simulation uses the same model, data preparation and training steps as a real peer. It compares
up to three *arms* (training setups): federated ("together"), centralised ("pooled") and local-only
("alone"). A row is one dataset example. Held-out rows are the validation set, which selects the
best round, and test rows provide the reported metrics.
"""

import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import datasets
import torch
from accelerate.optimizer import AcceleratedOptimizer
from blake3 import blake3
from transformers.integrations.neftune import activate_neftune
from trl import SFTConfig

from decentra import __version__
from decentra.config import ColumnMap, Manifest, RunKind
from decentra.config.stages import DEFAULT_SCHEDULER
from decentra.errors import ConfigError, DataError
from decentra.inference.evaluation.answers import write_answers
from decentra.inference.evaluation.rows import EvalRows, open_eval_rows, store_eval_rows
from decentra.inference.evaluation.scores import Scores
from decentra.inference.evaluation.scoring import score_rows
from decentra.models.hf.types import Model
from decentra.runs.cache import run_state_dir
from decentra.runs.loading import map_out_of_memory
from decentra.runs.run_dir import RunDir
from decentra.runs.sft_arguments import needs_output_dir
from decentra.runtime import activity
from decentra.simulation import arms
from decentra.simulation.questions import Questions
from decentra.simulation.report import ALL_PEERS, Metrics, SimulationReport
from decentra.simulation.swarm import Learner, SimulatedModel
from decentra.train.run import Run, open_local_run
from decentra.train.schedule import Schedule
from decentra.train.trainer import PretrainingTrainer, SwarmTrainer

NUM_MEASURED_ROWS = 1000
WITHOUT_TEST_ROWS = (
    "the scores are computed on the held-out rows, which also select a sync run's best round; "
    "pass separate test rows with --test"
)


@dataclass(frozen=True)
class SharedOptions:
    """The `decentra join` options that apply to all simulated peers."""

    columns: ColumnMap | None = None
    sft: Mapping[str, Any] = field(default_factory=dict)
    device: str = "auto"
    bits: int | None = None


def simulate_recipe(
    run_dir: Path,
    data: Mapping[str, str | Path],
    test: Mapping[str, str | Path],
    options: SharedOptions,
    *,
    requested_arms: Sequence[str],
    num_seeds: int,
    answers_file: Path | None = None,
    with_chrf: bool = False,
) -> SimulationReport:
    """Simulates a run created by `decentra init` and returns the report.

    Results are cached, so arms that have already finished on this machine are not trained again.

    Args:
        run_dir: The run's folder. It is not modified.
        data: The location of each peer's training data, keyed by peer name.
        test: The location of the test data, keyed by peer name, or by `ALL_PEERS` for a common test
            set. If empty, the held-out rows are used, or the training rows if the run's goal is to
            memorise them.
        options: The data and training options for all peers.
        requested_arms: The arms to train: any of "together", "pooled" and "alone".
        num_seeds: The number of seeds per arm. Each seed shuffles the rows differently.
        answers_file: A new file for each arm's generated answers to the test prompts.
        with_chrf: Whether to also score the generated answers with chrF.

    Raises:
        ConfigError: If the run cannot be simulated, or its model does not fit in memory.
        DataError: If the data cannot be read, or there are no test rows.
        TrainingError: If training diverges.
    """
    arms.check_arms(requested_arms, num_seeds)
    with ExitStack() as stack:
        run = stack.enter_context(open_run(run_dir))
        rows = {}
        held_out = {}
        peers = run.prepare_peers(data, list(test.values()), options.sft, options.columns)
        for name, prepared in peers.items():
            activity.print_line(f"{name}: {prepared.held_out_notice}; {prepared.report}")
            rows[name] = prepared.train
            if prepared.held_out is not None:
                stored = store_eval_rows(prepared.held_out, prepared.report)
                held_out[name] = stack.enter_context(stored)
        if run.manifest.memorise:
            test = test or data
        test_rows = {} if test else held_out
        for name, location in test.items():
            test_rows[name] = stack.enter_context(open_test_rows(run, location, options))
            activity.print_line(f"test rows of {Path(location).name}: {test_rows[name].report}")
        if not test_rows:
            raise DataError("no peer has held-out rows; pass test rows with --test")
        if not test:
            activity.print_line(WITHOUT_TEST_ROWS)

        test_questions = Questions(run.tokenizer(), test_rows if answers_file or with_chrf else {})
        key = hash_inputs(f"{options} {len(test_questions)}", [rows, held_out, test_rows])
        results = run_state_dir(run.manifest.run_id()) / "simulations" / key
        trainer = make_shared_trainer(run, rows, options)
        for name, peer_rows in rows.items():
            trainer.report_repeats(name, len(peer_rows))
        experiment = make_experiment(RunDir(run_dir), trainer, rows, test_rows, held_out)
        experiment = replace(experiment, answer=partial(test_questions.answer, trainer.model))
        assert trainer.plan is not None
        with map_out_of_memory(trainer.plan):
            report = arms.run_arms(experiment, requested_arms, num_seeds, results)
    if answers_file is not None:
        write_answers(answers_file, test_questions.records(report.results))
    if with_chrf:
        return replace(report, results=list(map(test_questions.with_chrf, report.results)))
    return report


@contextmanager
def open_run(run_dir: Path) -> Iterator[Run]:
    """Opens a local run folder without a host, and yields the run as a peer would receive it.

    Raises:
        ConfigError: If the run uses a custom model.
    """
    source = RunDir(run_dir)
    manifest = source.manifest()
    if manifest.kind is RunKind.CUSTOM:
        raise ConfigError(
            f"the peers of run '{manifest.name}' bring their own model: "
            "call decentra.simulate from Python"
        )
    with open_local_run(source, with_weights=True) as run:
        yield run


@contextmanager
def open_test_rows(run: Run, location: str | Path, options: SharedOptions) -> Iterator[EvalRows]:
    """Yields the test rows, encoded in the same way as the peers' training rows."""
    encoder = run.row_encoder(options.sft)
    window_tokens = encoder.window_tokens or run.manifest.max_length
    with open_eval_rows([location], options.columns, encoder, window_tokens) as rows:
        yield rows


def check_has_no_budget(sft: Mapping[str, Any]) -> None:
    """Raises ConfigError if the arguments override the run's training length or seed."""
    if budget_keys := sft.keys() & {"max_steps", "num_train_epochs", "seed", "data_seed"}:
        raise ConfigError(
            f"--sft {min(budget_keys)} cannot be set: the run's epochs and seed determine it"
        )


def make_shared_trainer(
    run: Run, rows: Mapping[str, datasets.Dataset], options: SharedOptions
) -> SwarmTrainer:
    """Loads the model and returns the trainer that executes the training steps for all peers."""
    check_has_no_budget(options.sft)
    if needs_output_dir(options.sft):
        raise ConfigError(
            "--sft report_to and save_strategy have no effect in a simulation; remove them"
        )
    all_rows = datasets.concatenate_datasets(list(rows.values()))
    plan = run.plan(
        all_rows,
        options.sft,
        device=options.device,
        bits=options.bits,
        num_experts=run.manifest.model.num_experts,
    )
    arguments = run.arguments(all_rows, options.sft, plan)
    arguments.setdefault("lr_scheduler_type", DEFAULT_SCHEDULER)
    trainer_class = PretrainingTrainer if run.manifest.has_pretraining_loss else SwarmTrainer
    trainer = trainer_class(
        model=run.model(plan=plan),
        args=SFTConfig(**arguments),
        train_dataset=all_rows,
        processing_class=run.tokenizer(),
        run=run,
        plan=plan,
    )
    # Repeat the setup that `Trainer.train` would perform before the first step.
    args = trainer.args
    if args.activation_checkpointing:
        trainer.model.activation_checkpointing_enable()
    if args.neftune_noise_alpha is not None:
        activate_neftune(trainer.model, args.neftune_noise_alpha)
    trainer.accelerator.prepare_model(trainer.model)
    return trainer


def make_experiment(
    run: RunDir,
    trainer: SwarmTrainer,
    rows: Mapping[str, datasets.Dataset],
    test_rows: Mapping[str, EvalRows],
    held_out: Mapping[str, EvalRows] | None = None,
) -> arms.Experiment:
    """Builds the experiment from each peer's rows. `held_out` is used to select the best round."""
    step_tokens = trainer.rows_per_step * sum(map(_mean_length, rows.values()))
    manifest = arms.with_budget_in_rounds(trainer.manifest, step_tokens)
    model = SimulatedModel(trainer.model, run.layout(manifest))
    initial_weights = arms.read_initial_weights(run, manifest)
    if trainer.replay is not None:
        model.load(initial_weights)
        trainer.replay.sample(trainer.accelerator)
    return arms.Experiment(
        manifest=manifest,
        model=model,
        initial_weights=initial_weights,
        peers=list(rows),
        make_learner=partial(make_learner, trainer, manifest, rows),
        evaluate=partial(_evaluate, trainer.model, test_rows),
        held_out_loss=None if held_out is None else partial(_compute_loss, trainer.model, held_out),
    )


def _mean_length(rows: datasets.Dataset) -> float:
    """Returns the mean number of tokens per row, estimated from evenly spaced rows."""
    stride = math.ceil(len(rows) / NUM_MEASURED_ROWS)
    return fmean(len(tokens) for tokens in rows[::stride]["input_ids"])


def make_learner(
    trainer: SwarmTrainer,
    manifest: Manifest,
    rows: Mapping[str, datasets.Dataset],
    peers: Sequence[str],
    seed: int,
) -> Learner:
    """Returns a training loop over the combined rows of the given peers."""
    args = trainer.args
    peer_rows = rows[peers[0]]
    if len(peers) > 1:
        epochs = [_epoch_rows(trainer, rows[peer]) for peer in peers]
        peer_rows = datasets.concatenate_datasets(epochs)
    size = trainer.step_size_for(len(peer_rows)).fit_to_rounds(manifest.stop)
    total_epoch_steps = math.ceil(args.num_train_epochs * size.steps_per_epoch)
    num_steps = arms.count_steps(manifest, len(peers), total_epoch_steps)
    rows_per_epoch = size.steps_per_epoch * size.batch_size
    stream = trainer.iter_epoch_rows(peer_rows, seed, first_row=0, epoch_rows=rows_per_epoch)
    batches = trainer.collate(stream, size.batch_size)
    num_batches = len(trainer.split_batch(size.batch_size))
    schedule = Schedule(args.to_dict() | {"learning_rate": size.learning_rate}, manifest.inner)
    trainer.optimizer = None
    optimizer = AcceleratedOptimizer(trainer.create_optimizer(), scaler=trainer.accelerator.scaler)
    parameters = [parameter for parameter in trainer.model.parameters() if parameter.requires_grad]

    def step(number: int) -> float:
        micro_batches, num_labels = trainer.get_batch_samples(batches, num_batches, args.device)
        if trainer.replay is not None:
            trainer.replay.add_gradient(trainer.accelerator, number, seed)
        loss: torch.Tensor | float = 0.0
        for batch in micro_batches:
            loss += trainer.training_step(trainer.model, batch, num_labels)
        if args.max_grad_norm > 0:
            trainer.accelerator.unscale_gradients(optimizer)
            torch.nn.utils.clip_grad_norm_(parameters, args.max_grad_norm)
        for group in optimizer.param_groups:
            group["lr"] = size.learning_rate * schedule.factor(number, number / num_steps)
        optimizer.step()
        optimizer.zero_grad()
        return float(loss)

    return Learner(step, num_steps)


def _epoch_rows(trainer: SwarmTrainer, rows: datasets.Dataset) -> datasets.Dataset:
    """Returns one epoch of a peer's rows for the pooled arm.

    A small dataset is repeated up to the minimum epoch length, as it would be on a real peer.
    """
    min_rows = trainer.manifest.inner.min_epoch_steps * trainer.rows_per_step
    if len(rows) >= min_rows or not trainer.manifest.repeats_rows:
        return rows
    return rows.select([index % len(rows) for index in range(min_rows)])


def _compute_loss(model: Model, held_out: Mapping[str, EvalRows], peer: str) -> float | None:
    if peer not in held_out:
        return None
    model.eval()
    return score_rows(model, held_out[peer], "validating").loss.value


def _evaluate(model: Model, test_rows: Mapping[str, EvalRows]) -> dict[str, Metrics]:
    model.eval()
    scores = {name: score_rows(model, rows) for name, rows in test_rows.items()}
    scores[ALL_PEERS] = Scores.concatenate(list(scores.values()))
    return {name: peer_scores.metrics() for name, peer_scores in scores.items()}


def hash_inputs(settings: str, groups: Sequence[Mapping[str, Iterable[object]]]) -> str:
    """Returns a cache key that hashes the package version, the settings and the tokenized rows.

    The key does not depend on file names, so cached results remain valid if a file is renamed.
    """
    digest = blake3(f"{__version__} {settings}".encode())
    for group in groups:
        digest.update(json.dumps(list(group)).encode())
        for name, sequences in group.items():
            digest.update(json.dumps(name).encode())
            for sequence in sequences:
                digest.update(repr(sequence).encode())
    return digest.hexdigest()[:16]
