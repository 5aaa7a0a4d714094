"""Implements `decentra train`, which trains a LoRA adapter on a single machine.

The command creates a synchronous run with one peer and one round per epoch. It uses the same
trainer as `decentra join`, but starts no host. The defaults, the training steps and the export
format are therefore the same as in any other run.

Until the adapter is exported, the run and its checkpoints are stored in a hidden working directory
next to the output folder.
"""

import json
import math
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from filelock import FileLock, Timeout
from transformers import TrainerCallback

from decentra.config import Manifest, PeerConfig, Settings, merge_settings
from decentra.config.resolve import resolve
from decentra.data.report import RowReport
from decentra.deltas.fragments.layout import Layout
from decentra.errors import ConfigError, IntegrityError, TrainingError
from decentra.hub import sanitiser
from decentra.hub.auxiliary_files import small_files_to_fetch
from decentra.ids import compute_digest
from decentra.inference.evaluation.rows import store_eval_rows
from decentra.inference.evaluation.scoring import score_rows
from decentra.models.ancestry.record import Version
from decentra.models.folder import atomic_folder, check_target
from decentra.models.hf.card import TrainingRecord
from decentra.models.hf.format_file import write_prompt_format
from decentra.models.hf.row_arguments import write_row_arguments
from decentra.protocol import log, names, results
from decentra.runs.cache import run_state_dir
from decentra.runs.creating import defaults
from decentra.runs.creating.initial_adapter import open_adapter
from decentra.runs.creating.recipe import Lora, Sharing, create_run
from decentra.runs.earlier_rows import check_earlier_rows
from decentra.runs.exporting.ancestry import write_run_ancestry
from decentra.runs.exporting.trained_model import TrainedModel, write_result
from decentra.runs.exporting.weight_average import to_state_dict
from decentra.runs.result import ResultReport, format_legend, report_standalone, result_table
from decentra.runs.run_dir import MANIFEST_FILE, RunDir
from decentra.runs.sft_arguments import needs_output_dir
from decentra.runtime import activity
from decentra.runtime.ranks import Ranks
from decentra.runtime.system import create_private_dir
from decentra.runtime.units import format_duration
from decentra.simulation.arms import read_initial_weights
from decentra.simulation.recipe import check_has_no_budget, hash_inputs, open_run
from decentra.simulation.swarm import SimulatedModel, Weights
from decentra.storage.files import Folder
from decentra.storage.output_folder import check_writable
from decentra.storage.tensor_file import encode_tensors, open_tensors
from decentra.train.evaluation import GeneralTextLoss
from decentra.train.optimizer_state import OptimizerFile, save_interval_s
from decentra.train.recipe import make_trainer
from decentra.train.rows.order import hash_rows
from decentra.train.run import Run
from decentra.train.runner import train_with_progress, wrap_libraries
from decentra.train.trainer import SwarmTrainer

LATEST = "latest"
NUM_TRAINER_SEEDS = 2**32  # NumPy requires seeds below this value.


@dataclass(frozen=True)
class AdapterRecipe:
    """The base model and adapter options that `decentra train` shares with `decentra init`."""

    model: str
    num_epochs: int | None = None
    memorises: bool = False
    lora: Lora | None = None
    chat_template: str | None = None
    settings: Settings = field(default_factory=dict)


@dataclass(frozen=True)
class StartingPoint:
    """The recipe and the initial weights of a training on one machine.

    Attributes:
        run: The run whose model, tokenizer and training arguments are used.
        layout: The run's fragments.
        read_weights: Returns the initial weights.
        base: An adapter's base model: a folder, or `name@commit` on the Hub.
        num_epochs: The number of epochs to train.
    """

    run: Run
    layout: Layout
    read_weights: Callable[[], Weights]
    base: str | None
    num_epochs: int


def train_standalone(
    target: Path, recipe: AdapterRecipe, peer: PeerConfig, extra_files: Mapping[str, bytes]
) -> ResultReport:
    """Trains an adapter and exports the weights from the best epoch.

    If an earlier call was interrupted, training resumes from the latest checkpoint.

    Args:
        target: The output folder for the adapter. It must be new or empty.
        recipe: The base model and the adapter options.
        peer: The contributor's name, the training data and the arguments, as for `decentra join`.
        extra_files: The contents of additional files for the output folder, keyed by file name.

    Raises:
        ConfigError: If a setting is invalid, the model does not fit in memory, or the output
            folder is not empty.
        DataError: If the data cannot be read or has no usable rows.
        OutOfMemory: If the device runs out of memory while loading the model or training.
        TrainingError: If training diverges.
    """
    check_target(target)
    check_has_no_budget(peer.sft)
    name = target.resolve().name
    with _workspace(target) as workspace:
        source = _create_run_once(workspace, name, recipe)
        with open_run(source.root) as run:
            manifest = run.manifest
            check_earlier_rows(manifest, run.folder, peer, is_alone=True)
            start = StartingPoint(
                run=run,
                layout=source.layout(manifest),
                read_weights=partial(read_initial_weights, source, manifest),
                base=_get_base(manifest, recipe.model),
                num_epochs=manifest.stop.num_sync_rounds,
            )
            return _train(target, source.root.parent, workspace, start, peer, extra_files)


def train_from(target: Path, start: StartingPoint, peer: PeerConfig) -> ResultReport:
    """Like `train_standalone`, but with the recipe and the initial weights of an existing run."""
    check_target(target)
    with _workspace(target) as workspace:
        return _train(target, workspace, workspace, start, peer, {})


@wrap_libraries()
def _train(
    target: Path,
    recipe_folder: Path,
    workspace: Path,
    start: StartingPoint,
    peer: PeerConfig,
    extra_files: Mapping[str, bytes],
) -> ResultReport:
    """Trains and exports. `recipe_folder` is the part of the workspace for this recipe."""
    run = start.run
    manifest = run.manifest
    name = target.resolve().name
    sft = peer.sft | {"seed": manifest.seed % NUM_TRAINER_SEEDS}
    if needs_output_dir(sft):  # Logs name this machine, so they stay out of the model.
        sft.setdefault("output_dir", f"{target.resolve()}-logs")
    resolved = {"sft": sft, "num_experts": manifest.model.num_experts or None}
    trainer = make_trainer(run, peer.model_copy(update=resolved), swarm_options=None)
    repeats = trainer.report_repeats("the dataset", len(trainer.train_dataset))
    datasets = {"train": trainer.train_dataset, "held_out": trainer.eval_dataset}
    datasets |= {f"earlier/{key}": rows for key, rows in trainer.earlier_sets.items()}
    splits = {key: [hash_rows(rows)] for key, rows in datasets.items() if rows}
    folder = recipe_folder / hash_inputs(str(peer.sft), [splits])
    if not _has_checkpoint(folder) and _has_checkpoint(workspace):
        activity.print_line("the data or options have changed; restarting training")
    model = SimulatedModel(trainer.model, start.layout)
    model.load(start.read_weights())
    if trainer.replay is not None:  # sample before a checkpoint replaces these weights
        trainer.replay.sample(trainer.accelerator)
    checkpoints = _Checkpoints(folder, model)
    _Epochs(trainer, name, checkpoints, start.num_epochs).train()

    report = report_standalone(manifest, name, checkpoints.scores, repeats)
    state = to_state_dict(model.layout, checkpoints.get_weights(report["round"]))
    with atomic_folder(target) as draft:
        write_row_arguments(draft, {**(manifest.sft or {}), **peer.sft})
        _export(draft, run, state, report, start.base, peer.name)
        write_prompt_format(draft, trainer.prompt_format)
        sanitiser.write(draft, extra_files)
    return report


@contextmanager
def _workspace(target: Path) -> Iterator[Path]:
    """Creates, locks and yields the hidden working directory.

    The directory is deleted on exit, unless training failed after saving a checkpoint.
    """
    target = target.resolve()
    folder = target.with_name(f".{target.name}.decentra-unfinished")
    check_writable(folder)
    target.parent.mkdir(parents=True, exist_ok=True)
    create_private_dir(folder)
    lock = FileLock(folder / "lock", blocking=False)
    try:
        lock.acquire()
    except Timeout:
        raise ConfigError(f"another process is training {target}; use another folder") from None
    is_finished = False
    try:
        yield folder
        is_finished = True
    finally:
        if is_finished or not _has_checkpoint(folder):
            for file in folder.glob(f"*/*/{MANIFEST_FILE}"):
                run_id = RunDir(file.parent).manifest().run_id()
                shutil.rmtree(run_state_dir(run_id), ignore_errors=True)
            shutil.rmtree(folder)
        else:
            activity.print_line(f"rerun the same command to resume from the checkpoint in {folder}")
        lock.release()


def _has_checkpoint(folder: Path) -> bool:
    return any(folder.rglob(f"{LATEST}.safetensors"))


def _create_run_once(workspace: Path, name: str, recipe: AdapterRecipe) -> RunDir:
    folder = workspace / compute_digest(repr(recipe).encode())[:16]
    if unused := recipe.settings.keys() - {
        "seed",
        "inner",
        "licence",
        "description",
        "allow_chats",
    }:
        raise ConfigError(f"--set {min(unused)} has no effect in single-machine training")
    if not folder.exists():
        default_epochs = defaults.MEMORISING_EPOCHS if recipe.memorises else defaults.EPOCHS
        budget = {"rounds": recipe.num_epochs or default_epochs}
        if recipe.num_epochs is not None:
            budget["epochs"] = recipe.num_epochs
        settings = {"mode": "sync", "memorise": recipe.memorises, "stop": budget}
        with atomic_folder(folder) as draft:
            create_run(
                draft / name,
                recipe.model,
                lora=recipe.lora,
                sharing=Sharing(num_peers=1),
                chat_template=recipe.chat_template,
                settings=merge_settings(settings, recipe.settings),
            )
    return RunDir(folder / name)


class _Checkpoints:
    """Stores the latest weights and a checkpoint for each epoch that ends with validation.

    The constructor loads the latest checkpoint into the model, if one exists.

    Attributes:
        folder: The checkpoint directory.
        num_steps: The number of optimizer steps completed so far.
        scores: The validation losses recorded so far, one entry per validation.
    """

    def __init__(self, folder: Path, model: SimulatedModel) -> None:
        self.folder = folder
        self.num_steps = 0
        self.scores: list[log.Score] = []
        self._model = model
        if _has_checkpoint(folder):
            with self._open(LATEST) as file:
                metadata = file.metadata()
            self.num_steps = int(metadata["num_steps"])
            self.scores = [log.Score(**score) for score in json.loads(metadata["scores"])]
            model.load(self.get_weights(LATEST))
            activity.print_line(f"resuming after step {self.num_steps}")

    def save(self, label: int | str) -> None:
        fragments = self._model.layout.fragments
        weights = {fragment.id: torch.empty(fragment.num_elements) for fragment in fragments}
        self._model.copy_to(weights)
        if not all(values.isfinite().all() for values in weights.values()):
            raise TrainingError(
                "training diverged (non-finite weights); try a lower --sft learning_rate"
            )
        shapes = {str(fragment): values.shape for fragment, values in weights.items()}
        scores = json.dumps([asdict(score) for score in self.scores])
        metadata = {"num_steps": str(self.num_steps), "scores": scores}
        parts = encode_tensors(shapes, weights.values(), metadata)
        Folder(self.folder).replace(f"{label}.safetensors", *parts)

    def get_weights(self, label: int | str) -> Weights:
        with self._open(label) as file:
            return {
                fragment.id: file.get_tensor(fragment.id)
                for fragment in self._model.layout.fragments
            }

    def _open(self, label: int | str) -> Any:
        try:
            return open_tensors(self.folder / f"{label}.safetensors")
        except IntegrityError:
            raise IntegrityError(
                f"a checkpoint is corrupt; to restart training, delete {self.folder}"
            ) from None


class _Epochs(TrainerCallback):
    """Trainer callback that resumes training, runs validation and saves periodic checkpoints."""

    def __init__(
        self, trainer: SwarmTrainer, name: str, checkpoints: _Checkpoints, num_epochs: int
    ) -> None:
        assert trainer.steps_per_epoch is not None, "expected a local dataset"
        self._trainer = trainer
        self._name = name
        self._checkpoints = checkpoints
        self._steps_per_epoch = trainer.steps_per_epoch
        self._rules = replace(resolve(trainer.manifest).slices, num_rounds=num_epochs)
        self._save_at = -math.inf

    def train(self) -> None:
        """Runs the training steps that remain after the latest checkpoint."""
        trainer = self._trainer
        trainer.first_step = self._checkpoints.num_steps
        num_steps = self._steps_per_epoch * self._rules.num_rounds
        trainer.args.max_steps = num_steps - trainer.first_step
        if trainer.args.max_steps:
            trainer.add_callback(self)
            train_with_progress(trainer, self._describe_time_left)

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        trainer = self._trainer
        self._optimizer_file = OptimizerFile(
            self._checkpoints.folder,
            trainer.manifest.run_id(),
            trainer.model,
            trainer.optimizer.optimizer,  # Unwrap the Accelerate optimizer wrapper.
            trainer.accelerator.scaler,
            Ranks.connect(),
        )
        self._optimizer_file.restore()
        if not self._checkpoints.scores:
            self._validate(0)
        self._started_at = time.monotonic()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        checkpoints = self._checkpoints
        checkpoints.num_steps += 1
        epoch, steps_into_epoch = divmod(checkpoints.num_steps, self._steps_per_epoch)
        is_validated = not steps_into_epoch and results.is_validated(self._rules, epoch)
        if is_validated:
            checkpoints.save(epoch)
            self._validate(epoch)
        started_at = time.monotonic()
        if is_validated or started_at > self._save_at:
            checkpoints.save(LATEST)
            self._optimizer_file.save()
            now = time.monotonic()
            self._save_at = now + save_interval_s(
                self._optimizer_file.count_bytes(), now - started_at
            )

    def _validate(self, epoch: int) -> None:
        """Records the held-out loss, and the loss on fixed passages that measures forgetting.

        The held-out loss is computed as in `decentra eval`, so it does not depend on the training
        batch size.
        """
        trainer = self._trainer
        loss = None
        if trainer.eval_dataset is not None:
            loss = self._measure_loss(trainer.eval_dataset)
            activity.print_line(f"epoch {epoch}: held-out loss {loss:.3f}")
        earlier = tuple(
            (key, self._measure_loss(rows)) for key, rows in trainer.earlier_sets.items()
        )
        score = log.Score(self._name, epoch, loss, GeneralTextLoss(trainer)(), earlier)
        self._checkpoints.scores.append(score)

    def _measure_loss(self, rows: Any) -> float:
        with store_eval_rows(rows, RowReport()) as stored:
            return score_rows(self._trainer.model.eval(), stored, "validating").loss.value

    def _describe_time_left(self) -> list[str]:
        num_steps = self._trainer.state.global_step
        num_left = self._trainer.args.max_steps - num_steps
        step_s = (time.monotonic() - self._started_at) / num_steps
        return [f"{num_left} steps and about {format_duration(step_s * num_left)} left"]


def _get_base(manifest: Manifest, model: str) -> str:
    if manifest.hub is not None:
        return manifest.hub
    initial_adapter = open_adapter(model)
    return str(
        Path(model if initial_adapter is None else initial_adapter.base).expanduser().resolve()
    )


def _export(
    folder: Path,
    run: Run,
    state: Mapping[str, torch.Tensor],
    report: ResultReport,
    base: str | None,
    contributor: str | None,
) -> None:
    files = {name: (run.folder / name).read_bytes() for name in small_files_to_fetch(run.manifest)}
    record = TrainingRecord(
        num_rounds=report["round"],
        table=result_table(report),
        note=f"{report['choice']} {format_legend(report)}",
        warning=report["warning"],
    )
    write_result(folder, TrainedModel(run.manifest, files, state, training=record), base)
    version = Version(
        origin="train",
        name=run.manifest.name,
        round=report["round"],
        contributors=(names.clean(contributor or run.manifest.name),),
        is_unattributed=not contributor,
        is_complete=True,
    )
    write_run_ancestry(folder, run.manifest, files, version)
