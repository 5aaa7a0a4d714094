"""`decentra join --compare-alone`: compares a run's model with one trained on this peer's rows.

The comparison runs in a fresh process, which has the device to itself. Repeating the command
resumes it, or prints its result again.
"""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from decentra.cli.app import loading_libraries
from decentra.cli.joining.launcher import (
    INVITE_PLACEHOLDER,
    restart_join,
    restart_on_one_device,
    restart_with_fallback,
)
from decentra.cli.joining.peer_process import PeerOptions
from decentra.cli.joining.trainer_process import (
    check_options,
    check_test_data,
    current_options,
    save_model,
)
from decentra.cli.output import print_json
from decentra.data.files import check_locations
from decentra.errors import ConfigError, DecentraError, OutOfMemory
from decentra.runtime import activity, job
from decentra.runtime.units import pluralise
lazy from decentra.cli.models.evaluate import format_estimate, metrics_json
lazy from decentra.config import PeerConfig
lazy from decentra.models.ancestry.folders import read_record
lazy from decentra.protocol.auth.invite import Invite
lazy from decentra.runs.cache import cached_manifest
lazy from decentra.runs.exporting.final_model import final_model_folder
lazy from decentra.runs.peer_state import LAYOUT_FILE, RUN_FILE, comparison_folder, state_dir
lazy from decentra.simulation.alone import AloneResult
lazy from decentra.storage.files import Folder

AFTER_RUN_OPTION = "--after-run"
SUMMARY_FILE = "join.json"  # what `join --json` would have printed at the end of the run
NUM_STANDARD_ERRORS = 2  # A smaller difference is not called a gain or a loss.
# The variables that the launcher and the `Trainer` have set for the peer's ranks.
_RANK_PREFIXES = ("TORCHELASTIC_", "ACCELERATE_", "FSDP_", job.FOLDER_VARIABLE)


def check_can_compare() -> None:
    """Raises ConfigError if a launcher other than decentra's has started this process."""
    if job.is_rank() and job.FOLDER_VARIABLE not in os.environ:
        raise ConfigError(
            "--compare-alone trains on one device, so it cannot follow a job of torchrun. Join "
            "without it, and once the run is over, repeat the command with it and without torchrun"
        )


def find_ended_round(invite: Invite, config: PeerConfig) -> int | None:
    """Returns the round of the run's result, if this peer has joined and the run is over.

    If the host cannot be asked, a saved model shows that the run has ended.
    """
    root = state_dir(invite.run_id, config)
    with suppress(OSError):
        if (root / RUN_FILE).read_text() == invite.run_id and (root / LAYOUT_FILE).exists():
            status = _ask_for_status(invite, config)
            if status.get("is_over"):
                return int(status["result"]["round"]) if status["result"] else 0
            if not status.get("ok") or status["is_host_away"]:
                return _get_saved_round(final_model_folder(root, invite.run_id))
    return None


def _ask_for_status(invite: Invite, config: PeerConfig) -> dict[str, Any]:
    """Runs `decentra status`, because gRPC must not be loaded before the sidecar is forked."""
    command = [sys.executable, "-P", "-m", "decentra.cli.main", "status", "/dev/stdin", "--json"]
    if config.through_host:
        command.append("--through-host")
    output = subprocess.run(command, input=invite.encode(), text=True, capture_output=True).stdout
    with suppress(ValueError):
        return dict(json.loads(output.strip().rpartition("\n")[2]))
    return {}


def _get_saved_round(folder: Path) -> int | None:
    record = read_record(folder)
    return None if record is None else record.newest.round


def save_ended_model(invite: Invite, options: PeerOptions, number: int) -> None:
    """Saves the run's result, which is round `number`, unless this peer has it already."""
    root = state_dir(invite.run_id, options.config).absolute()
    if _get_saved_round(final_model_folder(root, invite.run_id)) != number:
        save_model(invite, root, options)


def restart_to_compare(
    source: str, invite: Invite, config: PeerConfig, summary: Mapping[str, Any] | None
) -> NoReturn:
    """Replaces this process with one that calls `compare_with_alone`.

    Args:
        source: The INVITE argument of the command.
        invite: The invite that it gives.
        config: This peer's settings.
        summary: The JSON result of this process, if it has trained.
    """
    if summary is not None:
        folder = comparison_folder(state_dir(invite.run_id, config), invite.run_id)
        Folder(folder).replace(SUMMARY_FILE, json.dumps(summary).encode())
    job.normalise_environment(is_alone=True)
    for name in list(os.environ):
        if name.startswith(_RANK_PREFIXES) or name == job.FALLBACK_VARIABLE:
            del os.environ[name]
    sys.stdout.flush()
    restart_join(invite.encode(), [*current_options(source, config), AFTER_RUN_OPTION], {})


@activity.announce("comparing with training alone")
def compare_with_alone(source: str, invite: Invite, config: PeerConfig, *, as_json: bool) -> None:
    """Trains the run's recipe on this peer's rows, and prints how both models do.

    The arguments are as for `restart_to_compare`.
    """
    root = state_dir(invite.run_id, config).absolute()
    shared = final_model_folder(root, invite.run_id)
    manifest = cached_manifest(invite.run_id)
    if manifest is None or not shared.is_dir():
        raise DecentraError(
            "--compare-alone needs the run's final model, which this peer could not save. Repeat "
            "this command while the host is online"
        )
    check_options(manifest, config)
    check_locations(config.locations)
    check_test_data(config)
    arguments = ["join", INVITE_PLACEHOLDER, *current_options(source, config)]
    with loading_libraries():
        restart_on_one_device(config.device, arguments, invite.encode())
        from decentra.simulation.alone import compare_alone
    try:
        result = compare_alone(invite, manifest, config, root)
    except OutOfMemory as error:
        restart_with_fallback(error, arguments, invite.encode())
    if as_json:
        saved = Folder(comparison_folder(root, invite.run_id)).read(SUMMARY_FILE) or b"{}"
        summary = {"ok": True, "model": str(shared), "comparison": _to_json(result)}
        print_json(json.loads(saved) | summary)
    else:
        print(*_describe(result), sep="\n")


def _to_json(result: AloneResult) -> dict[str, Any]:
    return {
        "dir": str(result.folder),
        "num_rows": result.num_rows,
        "is_held_out": result.is_held_out,
        "shared": metrics_json(result.shared),
        "alone": metrics_json(result.alone),
        "difference": metrics_json(result.shared.minus(result.alone)),
    }


def _describe(result: AloneResult) -> list[str]:
    difference = result.shared.minus(result.alone)
    lines = [f"{'':14}{'loss':>20}{'exact match, %':>20}"]
    rows = {"shared model": result.shared, "trained alone": result.alone, "difference": difference}
    for label, scores in rows.items():
        loss = format_estimate(scores.loss, scale=1, digits=3)
        match = format_estimate(scores.exact_match, scale=100, digits=1)
        lines.append(f"{label:14}{loss:>20}{match:>20}")
    kind = "held-out row" if result.is_held_out else "test row"
    lines.append(
        f"{pluralise(result.num_rows, kind)}; the loss is in nats per token, and +- is one "
        "standard error"
    )
    value, error = difference.loss.value, difference.loss.standard_error
    if error is None or abs(value) <= NUM_STANDARD_ERRORS * error:
        lines.append("These rows show no clear difference in loss.")
    else:
        better = "The shared model" if value < 0 else "The model that was trained alone"
        lines.append(f"{better} has the lower loss on these rows.")
    if result.is_held_out:
        lines.append(
            "They also selected the best checkpoints, so --test-data FILE gives a fairer figure."
        )
    return [*lines, f"The model that was trained alone is in {result.folder}. Nothing was sent."]
