"""Trains a run's recipe on one peer's rows, and compares the result with the run's model.

Training is that of `decentra train`, and scoring that of `decentra eval`. The only possible request
is a download of the run's initial weights.
"""

import gc
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from decentra.config import Manifest, PeerConfig
from decentra.config.resolve import resolve
from decentra.config.sft import ROW_ARGUMENTS
from decentra.data.report import RowReport
from decentra.deltas.fragments.layout import Layout, unpack_layout
from decentra.errors import ConfigError, Unreachable
from decentra.hub.files import BASE_FOLDER
from decentra.inference.evaluation.compare import Comparison, compare
from decentra.inference.evaluation.rows import store_eval_rows
from decentra.inference.evaluation.scores import Scores
from decentra.inference.evaluation.scoring import score_rows
from decentra.models.ancestry.folders import read_ancestry
from decentra.models.new_adapter import new_adapter_vector
from decentra.protocol.auth.invite import Invite
from decentra.runs.cache import model_folder
from decentra.runs.exporting.fetch_weights import fetch_weights
from decentra.runs.exporting.final_model import final_model_folder
from decentra.runs.loading import load_for_inference
from decentra.runs.peer_state import LAYOUT_FILE, comparison_folder
from decentra.runs.reading.sources import open_source
from decentra.runtime import activity
from decentra.runtime.event_loop import run_once
from decentra.runtime.units import pluralise
from decentra.simulation.recipe import hash_inputs
from decentra.simulation.standalone import StartingPoint, train_from
from decentra.simulation.swarm import Weights
from decentra.storage.files import Folder
from decentra.storage.tensor_file import encode_tensors, open_tensors
from decentra.train.rows.order import hash_rows
from decentra.train.run import Run
from decentra.train.runner import NO_ROWS_TO_COMPARE, wrap_libraries

INITIAL_WEIGHTS_FILE = "initial.safetensors"
BUDGET_ARGUMENTS = ("max_steps", "num_train_epochs", "seed", "data_seed")


@dataclass(frozen=True)
class AloneResult:
    """The scores of both models on the same rows.

    Attributes:
        folder: The model that was trained alone.
        shared: The scores of the run's model.
        alone: The scores of the model that was trained alone.
        num_rows: The number of evaluated rows.
        is_held_out: Whether those are the peer's held-out rows, instead of its test data.
    """

    folder: Path
    shared: Scores
    alone: Scores
    num_rows: int
    is_held_out: bool


def compare_alone(invite: Invite, manifest: Manifest, peer: PeerConfig, root: Path) -> AloneResult:
    """Trains alone from the run's initial weights, unless that is done, and scores both models.

    Args:
        invite: The invite to the run, which must be over.
        manifest: The run's configuration.
        peer: The settings with which the peer has joined.
        root: The peer's state directory, which has the run's final model.

    Raises:
        ConfigError: There are no rows to compare on, or the model does not fit on one device.
        Unreachable: The initial weights must be downloaded, and the host is offline.
    """
    shared = final_model_folder(root, invite.run_id)
    workspace = Folder(comparison_folder(root, invite.run_id))
    # The peer has already trained with this tokenizer, and nothing leaves this machine.
    run = Run(model_folder(invite.run_id), manifest, trust_tokenizer=True)
    sft = {key: value for key, value in peer.sft.items() if key not in BUDGET_ARGUMENTS}
    peer = peer.model_copy(update={"sft": sft, "experts": None, "strategy": None})
    with wrap_libraries():
        rows = run.prepare_rows(peer.data, sft, peer.columns, peer.eval_data, peer.earlier)
    if rows.held_out is None and not peer.test_data:
        raise ConfigError(NO_ROWS_TO_COMPARE)

    num_epochs = _count_epochs(manifest, shared)
    splits = {"train": rows.train, "held_out": rows.held_out}
    hashes = {name: [hash_rows(split)] for name, split in splits.items() if split is not None}
    alone = workspace.root / f"model-{hash_inputs(f'{sft} {num_epochs}', [hashes])[:8]}"
    if not alone.is_dir():
        activity.print_line(f"training alone on your rows, for {pluralise(num_epochs, 'epoch')}")
        layout = unpack_layout((root / LAYOUT_FILE).read_bytes(), resolve(manifest))
        if not manifest.model.has_new_adapter:
            _download_initial_weights(invite, root, workspace)
        local_base = str(shared / BASE_FOLDER) if manifest.is_adapter else None
        start = StartingPoint(
            run=run,
            layout=layout,
            read_weights=partial(_read_initial_weights, manifest, layout, workspace),
            base=manifest.hub or local_base,
            num_epochs=num_epochs,
        )
        train_from(alone, start, peer)

    if peer.test_data:
        arguments = {key: value for key, value in sft.items() if key in ROW_ARGUMENTS}
        results = compare(
            [shared, alone],
            peer.test_data,
            columns=peer.columns,
            arguments=arguments,
            bits=peer.bits,
        )
        pooled = Comparison.concatenate(list(results.values()))
        scores, num_rows = list(pooled.scores), pooled.num_rows
    else:
        scores, num_rows = _score_held_out([shared, alone], rows.held_out, peer.bits)
    return AloneResult(alone, scores[0], scores[1], num_rows, is_held_out=not peer.test_data)


def _count_epochs(manifest: Manifest, shared: Path) -> int:
    """Returns the run's epochs, including those that `decentra resume` added to its result."""
    result_round = read_ancestry(shared).newest.round or 1
    num_budgets = math.ceil(result_round / manifest.stop.num_sync_rounds)
    return math.ceil(num_budgets * (manifest.stop.epochs or 1))


@activity.step("downloading the run's initial weights")
def _download_initial_weights(invite: Invite, root: Path, workspace: Folder) -> None:
    if (workspace.root / INITIAL_WEIGHTS_FILE).exists():
        return

    async def fetch() -> Weights:
        async with open_source(invite, local_folder=root) as reader:
            return (await fetch_weights(reader, 0)).vectors

    try:
        weights = run_once(fetch)
    except (ConfigError, Unreachable) as error:
        raise Unreachable(
            f"--compare-alone needs the run's initial weights from its host ({error}). Repeat this "
            "command while the host is online"
        ) from None
    shapes = {str(fragment): values.shape for fragment, values in weights.items()}
    workspace.replace(INITIAL_WEIGHTS_FILE, *encode_tensors(shapes, weights.values(), {}))


def _read_initial_weights(manifest: Manifest, layout: Layout, workspace: Folder) -> Weights:
    if manifest.model.has_new_adapter:
        return {fragment.id: new_adapter_vector(fragment) for fragment in layout.fragments}
    with open_tensors(workspace.root / INITIAL_WEIGHTS_FILE) as file:
        return {fragment.id: file.get_tensor(fragment.id) for fragment in layout.fragments}


def _score_held_out(
    models: Sequence[Path], held_out: Any, bits: int | None
) -> tuple[list[Scores], int]:
    """Returns each model's scores on tokenized rows, and the number of rows."""
    scores = []
    with store_eval_rows(held_out, RowReport()) as rows:
        for number, folder in enumerate(models, start=1):
            gc.collect()  # free the previous model, which has reference cycles
            label = f"scoring model {number} of {len(models)}"
            scores.append(score_rows(load_for_inference(folder, bits=bits), rows, label))
        return scores, rows.num_rows
