"""Exports a run's model to a Hugging Face folder, for `decentra pull`.

The weights come from the host, from peers or from a local directory. By default, the export uses
the run's result, which is the round that a synchronous run selects as its best when it ends. If
there is no result, it uses the newest weights. The folder also receives the tokenizer, the
configuration, a model card and its ancestry. The run itself is not modified.
"""

import asyncio
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch

from decentra.config import Manifest, RunKind
from decentra.config.prompt_format import PromptFormat, most_common_format
from decentra.devices.footprint import FLOAT_BYTES
from decentra.devices.memory import check_resources
from decentra.errors import ConfigError
from decentra.hub.files import BASE_FOLDER, SHARD_BYTES
from decentra.hub.sanitiser import BASE_CONFIG
from decentra.models.hf.base_location import relative_name
from decentra.models.hf.dtypes import parse_dtype
from decentra.models.hf.export import FROZEN_WEIGHTS_FILE, copy_model
from decentra.models.hf.format_file import write_prompt_format
from decentra.models.hf.meta_model import load_model_config
from decentra.models.hf.row_arguments import write_row_arguments
from decentra.models.hf.tokenizer import check_chat_template_files
from decentra.protocol.auth.invite import Invite
from decentra.protocol.log import combined_digest
from decentra.protocol.messages import NO_DIGEST
from decentra.protocol.run_state import RunState
from decentra.runs.coverage import report_coverage, without_experts
from decentra.runs.exporting.ancestry import make_run_version, write_run_ancestry
from decentra.runs.exporting.credit import read_credit
from decentra.runs.exporting.fetch_weights import (
    FetchedWeights,
    average_last_rounds,
    fetch_weights,
    reset_experts,
)
from decentra.runs.exporting.trained_model import TrainedModel, write_merged, write_result
from decentra.runs.exporting.training_record import (
    async_record,
    stages_until,
    sync_record,
    with_credit,
    with_previous_losses,
    with_public_names,
)
from decentra.runs.exporting.weight_average import is_averaged, to_state_dict
from decentra.runs.reading.fetch import cache_model
from decentra.runs.reading.reader import HostReader, RunReader
from decentra.runs.reading.sources import open_source
from decentra.runs.result import report_result
from decentra.runs.run_losses import read_losses
from decentra.runs.size_check import check_size
from decentra.runtime import activity
from decentra.storage.output_folder import OutputFolder

LAST_ROUNDS_POLL_S = 1.0

RoundChoice = int | Literal["last"] | None  # None stands for the run's result


class ResultUnavailable(ConfigError):
    """The source does not store the round that the run has chosen as its result."""


@dataclass(frozen=True)
class _PullOptions:
    """The arguments of `pull`. `dtype` is None unless the user chose one."""

    target: Path
    is_merged: bool
    dtype: torch.dtype | None
    without: Sequence[str]
    round_number: RoundChoice


async def pull(
    source: Invite | Path,
    target: Path,
    *,
    is_merged: bool = False,
    dtype: str | None = None,
    without: Sequence[str] = (),
    round_number: RoundChoice = None,
    local_folder: Path | None = None,
    add_serving_files: Callable[[Path], None] = lambda _folder: None,
) -> dict[str, Any]:
    """Writes a run's model as a folder. Every download is verified against its digest.

    Args:
        source: An invite, the run's folder, or a peer's state directory.
        target: A folder that is new or empty, or that an earlier pull of this run wrote.
        is_merged: Merge the adapter into its base model.
        dtype: The dtype of a full model: "float32" (the default), "bfloat16" or "float16". 16 bits
            round small weight changes away.
        without: The peers to remove from the model. Their experts are reset to the initial weights.
        round_number: The round to export: "last", or the number of a round that the host has kept.
            By default, the run's result is exported.
        local_folder: The state directory of a local peer. Weights found there are not downloaded.
        add_serving_files: A callback that adds files to the staging folder. It is called only for
            a recipe run's full model.

    Returns:
        A summary, which `decentra pull --json` prints.

    Raises:
        ConfigError: The options are invalid for this run, or the export would overwrite the user's
            files or the model of another run.
        Unreachable: Neither the host nor any peer responds.
    """
    output = OutputFolder(target, "pull")
    options = _PullOptions(
        target=target,
        is_merged=is_merged,
        dtype=None if dtype is None else parse_dtype(dtype),
        without=without,
        round_number=round_number,
    )
    async with open_source(source, local_folder=local_folder) as reader:
        manifest = reader.manifest
        _check_options(manifest, options)

        weights_bytes = manifest.model.size.trainable_bytes
        # Exclude a base model: it is linked from the cache, whose disk space is checked separately.
        disk_bytes = weights_bytes + (0 if _has_base_model(manifest) else manifest.file_bytes)
        check_resources(manifest, target, disk_bytes, weights_bytes)
        is_adapter = manifest.is_adapter and not is_merged
        is_servable = (manifest.model.is_pretrained or manifest.is_from_scratch) and not is_adapter
        with output.replacing(manifest.run_id()) as folder:
            details = await _export(reader, options, folder)
            if is_servable:
                add_serving_files(folder)
    return {
        "ok": True,
        "dir": str(target),
        "run": manifest.run_id(),
        "is_adapter": is_adapter,
        "is_servable": is_servable,
        **details,
    }


async def _export(
    reader: RunReader,
    options: _PullOptions,
    folder: Path,
) -> dict[str, Any]:
    """Downloads the weights and writes them into `folder`. Returns entries for the summary."""
    if not isinstance(options.round_number, int):
        with activity.step("waiting for the run's last rounds"):
            await _wait_for_last_rounds(reader)
    before = await reader.retry(reader.status)  # the run may advance during the download
    with activity.step("fetching the weights"):
        weights = await _fetch_round(reader, before.state, options.round_number)
    details = _position_in_log(weights)
    coverage = report_coverage(before.state, details["num_rounds"])

    num_averaged = 1
    is_newest = options.round_number is None and weights.num_rounds >= before.state.num_rounds
    if is_newest and is_averaged(reader.manifest, before.state.stage.spec, before.state.progress):
        with activity.step("averaging the last rounds"):
            num_averaged = await average_last_rounds(reader, weights)
    reset: Sequence[int] = ()
    if options.without:
        removal = await reset_experts(reader, weights, options.without)
        reset = removal.experts
        details["without"] = asdict(removal)
        coverage = without_experts(coverage, before.state, reset)

    trained = await _fetch_auxiliary_files(reader, weights, folder)
    status = await reader.retry(reader.status)
    evaluations = await reader.evaluations()
    manifest, state = reader.manifest, status.state
    loss_warning = read_losses(manifest, state).model_warning(evaluations, details["num_rounds"])
    result = None
    if manifest.is_sync:
        changed = coverage if options.without else None
        result = report_result(manifest, state, details["num_rounds"], changed)
        result = with_previous_losses(result, manifest, state, evaluations or ())
        if num_averaged > 1:
            result["choice"] += " The weights are averaged up to that round, and not evaluated."
        if result["is_result"] and result["round"] < result["last_round"]:
            coverage["unfinished"] = ""
        training = sync_record(result, coverage["unfinished"])
    else:
        is_modified = num_averaged > 1 or bool(reset)
        digest = NO_DIGEST if is_modified else combined_digest(details["weights"])
        training = async_record(manifest, state, evaluations or (), details["num_rounds"], digest)
    credit = await read_credit(reader, before.state, details["num_rounds"])
    training = with_credit(training, manifest, state, credit)
    training = replace(training, warning=f"{training.warning} {loss_warning}".strip())
    training = replace(training, stages=stages_until(state, details["num_rounds"]))
    training = with_public_names(training, manifest, state)
    trained = replace(trained, training=training, dtype=options.dtype or trained.dtype)
    # The folder is written in the main thread, so that Ctrl-C can interrupt it.
    if options.is_merged:
        await export_merged(folder, trained, partial(cache_model, reader))
        details["base"] = None
    else:
        base = await _provide_base_model(reader, options, folder)
        details["base"] = write_result(folder, trained, base)
        if (folder / BASE_CONFIG).is_file():
            details["base"] = str(options.target.absolute() / BASE_FOLDER)
    write_prompt_format(folder, _trained_format(state))
    write_row_arguments(folder, reader.manifest.sft or {})
    version = make_run_version(
        manifest, state, details["num_rounds"], details["weights"], reset, credit
    )
    write_run_ancestry(folder, reader.manifest, trained.files, version)

    return {
        "num_parameters": trained.count_parameters(is_merged=options.is_merged),
        "num_averaged": num_averaged,
        "num_bytes": FLOAT_BYTES * weights.layout.num_elements,
        "result": result,
        "loss_warning": loss_warning,
        "personal": list(weights.layout.unshared.personal),
        **coverage,
        **details,
    }


async def _fetch_round(reader: RunReader, state: RunState, choice: RoundChoice) -> FetchedWeights:
    """Fetches the chosen round. Other weights are never substituted for it."""
    if isinstance(choice, int):
        return await fetch_weights(reader, choice)
    result = state.result
    if choice is None and result is not None and result.round < state.num_rounds:
        reason = (
            f"the run's result is round {result.round}, which is rebuilt from the host's updates, "
            "so the host must stay online. To download the last round instead, use 'decentra pull "
            "--round last'"
        )
        if isinstance(reader, HostReader):
            activity.print_line(reason)
        try:
            return await fetch_weights(reader, result.round)
        except ConfigError as error:
            raise ResultUnavailable(
                f"the run's result is round {result.round}: {error}. Pull from the host, or get "
                "the last round instead with 'decentra pull --round last'"
            ) from None
    return await fetch_weights(reader)


def _trained_format(state: RunState) -> PromptFormat | None:
    """Returns the prompt format that most peers trained on, and warns if their formats differ."""
    peers = [peer for peer in state.members if not (peer in state.revoked or state.is_guest(peer))]
    members = [state.members[peer] for peer in peers]
    formats = Counter(member.prompt_format for member in members if member.prompt_format)
    most_common = most_common_format(formats)
    kinds = sorted({prompt_format.kind for prompt_format in formats})
    if most_common is not None and len(kinds) > 1:
        warnings.warn(
            f"the peers trained on different formats: {', '.join(kinds)}. 'decentra generate' "
            f"uses {most_common.kind}, unless you pass --format",
            stacklevel=1,
        )
    return most_common


def _has_base_model(manifest: Manifest) -> bool:
    """Returns whether peers train an adapter whose base model is on the Hub or at the host."""
    return manifest.is_adapter and manifest.model.is_pretrained


def _check_options(manifest: Manifest, options: _PullOptions) -> None:
    if options.is_merged and not _has_base_model(manifest):
        reason = "this run trains a full model"
        if manifest.is_adapter:
            reason = "the run does not have the base model"
        raise ConfigError(
            f"--merge merges an adapter into its base model, but {reason}; remove this option"
        )
    is_full_model = options.is_merged or not manifest.is_adapter
    if options.dtype is not None and (manifest.kind is RunKind.CUSTOM or not is_full_model):
        raise ConfigError(
            "--dtype applies only to the full or merged model of a run from 'decentra init'; "
            "remove this option, or add --merge for an adapter"
        )
    if options.without and not manifest.placement.has_fixed_shares:
        raise ConfigError(
            "--without resets the experts that a peer owns, but this run has no owned experts. "
            "'decentra rollback --before NAME' rolls a run back to before a peer's first delta"
        )


async def _wait_for_last_rounds(reader: RunReader) -> None:
    """Waits for a run that is stopping to end, so that the export includes its last rounds."""
    while True:
        status = await reader.retry(reader.status)
        if not status.swarm.is_stopping or status.swarm.is_over:
            return
        if status.view_of is not None:
            reason = (
                "the run cannot end while the host is offline; pull again when the host is online"
            )
            reader.events.emit("waiting", reason=reason)
            return
        reason = f"{status.diagnostics.reason}. With --round NUMBER, pull does not wait"
        reader.events.emit("waiting", reason=reason)
        await asyncio.sleep(LAST_ROUNDS_POLL_S)


def _position_in_log(weights: FetchedWeights) -> dict[str, Any]:
    return {
        "num_rounds": weights.num_rounds,
        "rounds": {fragment: state.num_updates for fragment, state in weights.states.items()},
        "weights": {fragment: state.weights for fragment, state in weights.states.items()},
    }


async def _fetch_auxiliary_files(
    reader: RunReader, weights: FetchedWeights, folder: Path
) -> TrainedModel:
    """Fetches the model's auxiliary files. Frozen tensors are saved next to `folder`."""
    state = to_state_dict(weights.layout, weights.vectors)
    files = await reader.small_files()
    check_chat_template_files(files)
    frozen = None
    if FROZEN_WEIGHTS_FILE in reader.manifest.files:
        frozen = folder.with_name(FROZEN_WEIGHTS_FILE)
        await reader.save_large_file(FROZEN_WEIGHTS_FILE, frozen)
    return TrainedModel(reader.manifest, files, state, frozen)


async def _provide_base_model(reader: RunReader, options: _PullOptions, folder: Path) -> str | None:
    """Returns the location of an adapter's base model, exporting it too if it is not on the Hub."""
    manifest = reader.manifest
    if BASE_CONFIG in manifest.files:  # `write_result` exports the base model too
        return get_base_path(options.target)
    if manifest.hub is not None or not _has_base_model(manifest):
        return manifest.hub
    (folder / BASE_FOLDER).mkdir()
    cached = await cache_model(reader)
    copy_model(cached, folder / BASE_FOLDER)
    return get_base_path(options.target)


def get_base_path(target: Path) -> str:
    """Returns the path by which an adapter in `target` names the base model inside its folder.

    `load_adapter_config` finds that base model wherever the folder is.
    """
    return f"{relative_name(target)}/{BASE_FOLDER}"


async def export_merged(
    folder: Path, trained: TrainedModel, fetch_base: Callable[[], Awaitable[Path]]
) -> None:
    """Merges the adapter into the base model, after checking that the base model will fit."""
    manifest = trained.manifest
    size = manifest.model.size
    model_bytes = trained.dtype.itemsize * (size.dense_parameters + size.expert_parameters)
    check_resources(manifest, folder, model_bytes, min(model_bytes, SHARD_BYTES))

    base = manifest.hub
    if base is None:
        base = str(await fetch_base())
    check_size(manifest, load_model_config(base))
    with activity.step("merging the adapter into the base model"):
        write_merged(folder, trained, base)
