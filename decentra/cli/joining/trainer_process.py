"""The training processes of `decentra join`.

A trainer does not use gRPC or p2p itself. Before training begins, it starts a sidecar process that
handles the network. With several devices, there is one training process (rank) per device. Rank 0
owns the sidecar, the terminal output and the state directory. `join` launches the ranks itself,
unless it was started by torchrun.

In a mixture-of-experts run, a peer's share is the subset of the experts that it trains.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.cli.app import configure_plain_logging
from decentra.cli.environment import THREADS_PER_RANK
from decentra.cli.joining.dataset import confirm_dataset
from decentra.cli.joining.launcher import (
    INVITE_PLACEHOLDER,
    launch_ranks,
    restart_join,
    restart_with_fallback,
)
from decentra.cli.joining.peer_process import PeerOptions, identify_peer, run_forked_sidecar
from decentra.cli.joining.privacy import JOIN_NOTICE
from decentra.data.files import check_locations
from decentra.errors import ConfigError, DataError, DecentraError, PlanFailed
from decentra.runtime import activity, job
lazy from decentra.cli.models.pull import describe_model
lazy from decentra.config import Manifest, PeerConfig, RunKind
lazy from decentra.data.report import RowReport
lazy from decentra.data.rows import check_is_one_split, read_rows
lazy from decentra.devices.plan import PlanRequest, fitting_share
lazy from decentra.devices.survey import choose_ranks, read_machine
lazy from decentra.ipc.sidecar import (
    ABORT_TIMEOUT_S,
    DEFAULT_NAME,
    SidecarProcess,
    can_fork,
    fork_sidecar,
    spawn_recipe_sidecar,
)
lazy from decentra.models.hf.attention import read_eager_attention
lazy from decentra.protocol.auth.invite import Invite
lazy from decentra.protocol.placement import check_experts
lazy from decentra.runs.cache import cached_manifest, model_folder
lazy from decentra.runs.exporting.final_model import save_final_model
lazy from decentra.runs.peer_state import expected_share_size, owned_share_size
lazy from decentra.runtime import interrupts
lazy from decentra.runtime.event_loop import run_once
lazy from decentra.runtime.system import shell_command
lazy from decentra.train.runner import run_recipe

if TYPE_CHECKING:
    from decentra.train.runner import TrainingOutcome

MAX_TEST_OVERLAP = 0.01  # Separate datasets may have a few short rows in common by chance.


@dataclass(frozen=True)
class JoinResult:
    """The results of a peer that has left the run.

    Attributes:
        outcome: The peer's step count, losses and reason for leaving.
        saved: The summary of the saved model, as printed by `decentra pull --json`. None if no
            model was saved.
    """

    outcome: TrainingOutcome
    saved: Mapping[str, Any] | None = None

    @property
    def model(self) -> str | None:
        """The folder of the saved model."""
        return None if self.saved is None else str(self.saved["dir"])

    @property
    def summary(self) -> Mapping[str, Any]:
        """The summary of the saved model, or the run's last known status if none was saved."""
        return self.saved or self.outcome.swarm.result

    @property
    def held_out_loss(self) -> float | None:
        """This peer's held-out loss for the weights in `summary`, or None if not evaluated."""
        swarm = self.outcome.swarm
        result = self.summary.get("result")
        if result is None:
            return swarm.evaluations.loss
        losses: dict[str, float | None] = {peer["name"]: peer["loss"] for peer in result["peers"]}
        return losses.get(swarm.result["name"])


def train_as_first_rank(invite: str, options: PeerOptions) -> JoinResult:
    """Trains as rank 0, and saves the model if the run finishes.

    This process may be replaced by a launcher that starts several ranks.

    Args:
        invite: The INVITE argument of the command.
        options: The command's options.

    Raises:
        DecentraError: The peer cannot take part in the run.
    """
    with activity.announce(activity.LOADING_LIBRARIES):
        parsed_invite, options = identify_peer(invite, options)
        config = options.config
        check_locations(config.locations)

        from decentra.ipc.sidecar import ABORT_TIMEOUT_S
        from decentra.runs.cache import cached_manifest, model_folder
        from decentra.runs.earlier_rows import check_earlier_rows

    # `activity.announce` runs a background thread, and forking with threads is unsafe. The fork
    # must therefore stay outside these blocks.
    sidecar = _start_sidecar(invite, parsed_invite, options)
    try:
        with activity.announce("fetching the run's files from the host"):
            fetched = sidecar.wait_for_files()
            manifest = cached_manifest(parsed_invite.run_id)
            assert manifest is not None
            check_options(manifest, config)
            check_earlier_rows(manifest, model_folder(parsed_invite.run_id), config)
            check_test_data(config)
        config = confirm_dataset(manifest, config, fetched.plans)
        words = current_options(invite, config)
        if not job.is_rank():
            with activity.announce("detecting this machine's devices"):
                _restart_on_chosen_devices(parsed_invite, manifest, words, config, sidecar)
        _warn_ignored_launch_options(config)
        if config.data:
            activity.print_line(JOIN_NOTICE)

        # Import the training libraries after the fork, so that the sidecar does not inherit them.
        with activity.announce(activity.LOADING_LIBRARIES):
            job.connect(config.device)
            from decentra.train.runner import run_recipe

        try:
            outcome = run_recipe(
                invite, config, sidecar=sidecar, restart_options=options.for_sidecar()
            )
        except PlanFailed as error:
            sidecar.close(ABORT_TIMEOUT_S)
            arguments = ["join", INVITE_PLACEHOLDER, *words]
            restart_with_fallback(error, arguments, parsed_invite.encode())
        sidecar.close(ABORT_TIMEOUT_S)
        return _save_results(parsed_invite, outcome, options)
    finally:
        sidecar.close(ABORT_TIMEOUT_S)
        job.disconnect()


def train_as_other_rank(invite: str, options: PeerOptions) -> None:
    """Trains as a rank other than 0. Arguments and errors are as for `train_as_first_rank`."""
    _, options = identify_peer(invite, options)
    job.connect(options.config.device)  # rank 0 connects after it has fetched the run's files
    try:
        run_recipe(invite, options.config, sidecar=None, restart_options=options.for_sidecar())
    except PlanFailed as error:
        restart_with_fallback(error, [])
    finally:
        job.disconnect()


# Setup before training.


def _start_sidecar(invite: str, parsed_invite: Invite, options: PeerOptions) -> SidecarProcess:
    config = options.config
    if not can_fork():
        return spawn_recipe_sidecar(invite, parsed_invite.encode(), config, options.for_sidecar())
    return fork_sidecar(
        invite,
        config.name or DEFAULT_NAME,
        main=lambda descriptors: run_forked_sidecar(parsed_invite, options, descriptors),
    )


def check_options(manifest: Manifest, config: PeerConfig) -> None:
    """Raises ConfigError for options that this run cannot use."""
    if manifest.kind is RunKind.CUSTOM:
        raise ConfigError(
            f"run '{manifest.name}' requires a custom training loop: "
            "wrap your loop in decentra.Swarm(INVITE, model, optimizer)"
        )
    asks_for_experts = config.experts is not None or config.num_experts is not None
    if asks_for_experts and not manifest.has_experts:
        raise ConfigError(
            "--experts and --num-experts are for runs that split an MoE's experts among peers; "
            "in this run, all peers train the same weights"
        )
    if config.num_experts is not None and config.num_experts > manifest.model.num_experts:
        raise ConfigError(
            f"--num-experts {config.num_experts}: this run has {manifest.model.num_experts} experts"
        )
    if config.experts is not None:
        check_experts(config.experts, manifest.expert_groups())
    if config.compare_alone and not (manifest.is_sync and manifest.model.is_pretrained):
        raise ConfigError(
            "--compare-alone is for sync runs that fine-tune a model, and this run "
            f"{'trains from scratch' if manifest.is_sync else 'is async'}"
        )
    if not config.data and manifest.dataset is None:
        raise ConfigError("this run trains on its peers' own data: pass yours with --data")


def check_test_data(config: PeerConfig) -> None:
    """Reads the test data, so that a problem with it does not show only after the run.

    Raises:
        DataError: It has no usable rows, or more than a few of them are training data.
    """
    if not config.test_data:
        return
    check_is_one_split(config.test_data)
    report = RowReport()
    test_rows = set(_hash_usable_rows(config.test_data, report, config))
    if not test_rows:
        raise DataError(f"--test-data has no usable rows; {report}")
    shared_rows = test_rows.intersection(_hash_usable_rows(config.data, RowReport(), config))
    if len(shared_rows) > MAX_TEST_OVERLAP * len(test_rows):
        raise DataError(
            f"{len(shared_rows)} of the {len(test_rows)} rows of --test-data are also in --data, "
            "so the comparison would measure memorisation. Keep them in only one of the two"
        )


def _hash_usable_rows(
    locations: Sequence[str], report: RowReport, config: PeerConfig
) -> Iterator[int]:
    rows = read_rows(locations, report, config.columns)
    return (hash(repr(row.values)) for row in rows if row.values)


def current_options(invite: str, config: PeerConfig) -> list[str]:
    """Returns the command-line options that restart `join` as the same peer."""
    words = sys.argv[1:]
    if "join" not in words:
        return []
    options = [word for word in words[words.index("join") + 1 :] if word != invite]
    if config.dataset is not None:  # avoids asking for consent again after the restart
        options += ["--dataset", config.dataset]
    return options


def _restart_on_chosen_devices(
    invite: Invite,
    manifest: Manifest,
    words: list[str],
    config: PeerConfig,
    sidecar: SidecarProcess,
) -> None:
    """Restarts `join` with suitable devices and number of experts, if either needs to change.

    Neither can change in a running process. The transformers `Trainer` uses all devices that were
    visible at startup, and the sidecar has already been started with the old `--num-experts`.
    """
    requested_length = config.sft.get("max_length")  # validated later by the training script
    request = PlanRequest(
        device=config.device,
        bits=config.bits,
        has_eager_attention=read_eager_attention(model_folder(invite.run_id)),
        num_experts=expected_share_size(manifest, config) or None,
        length=requested_length if isinstance(requested_length, int) else None,
        num_ranks=config.ranks,
        strategy=config.strategy,
    )
    num_ranks, variables = choose_ranks(manifest, request)
    share_options = _share_options(manifest, config, replace(request, num_ranks=num_ranks))
    if num_ranks == 1 and not variables and not share_options:
        return
    sidecar.close(ABORT_TIMEOUT_S)
    words = [*words, *share_options]
    if num_ranks == 1:
        device_options = ["--device", "auto"] if variables else []
        restart_join(invite.encode(), [*words, *device_options], variables)
    activity.print_line(
        f"starting {num_ranks} ranks, which train as one peer; --ranks 1 starts only one"
    )
    launch_ranks(
        invite.encode(),
        words,
        num_ranks=num_ranks,
        max_restarts=config.max_restarts,
        variables={"OMP_NUM_THREADS": THREADS_PER_RANK, **variables},
    )


def _share_options(manifest: Manifest, config: PeerConfig, request: PlanRequest) -> list[str]:
    """Returns a `--num-experts` option if this peer's memory calls for another number."""
    has_chosen = config.experts is not None or config.num_experts is not None
    if has_chosen or not manifest.has_experts or owned_share_size(manifest, config):
        return []
    num_experts = fitting_share(read_machine(request.device), manifest, request)
    if num_experts == manifest.experts_per_peer:
        return []
    is_final = manifest.placement.has_fixed_shares
    duration = "for the whole run" if is_final else "until it joins again"
    activity.print_line(
        f"this peer trains {num_experts} of {manifest.model.num_experts} experts, as many as fit "
        "in its free memory with full-length sequences. It keeps these experts "
        f"{duration}; to change that, press Ctrl-C and join with --num-experts or "
        "--sft max_length=N"
    )
    return ["--num-experts", str(num_experts)]


def _warn_ignored_launch_options(config: PeerConfig) -> None:
    if job.FOLDER_VARIABLE in os.environ:
        return
    if job.is_rank() and config.ranks is not None:
        activity.print_line("--ranks is ignored: under torchrun, use --nproc-per-node")
    if "max_restarts" in config.model_fields_set:
        reason = "pass it to torchrun instead" if job.is_rank() else "there is only one rank"
        activity.print_line(f"--max-restarts is ignored: {reason}")


# Saving the model after training.


def _save_results(invite: Invite, outcome: TrainingOutcome, options: PeerOptions) -> JoinResult:
    """Saves the model if the run is over."""
    result = outcome.swarm.result
    if not result.get("is_over") or outcome.signal_name:
        return JoinResult(outcome)
    root = Path(result["state_dir"]).absolute()
    return JoinResult(outcome, save_model(invite, root, options))


@activity.announce("saving the model")
def save_model(invite: Invite, root: Path, options: PeerOptions) -> dict[str, Any] | None:
    """Saves the final model and returns its summary. On failure, prints why and returns None."""
    interrupts.listen()
    configure_plain_logging(options.verbose, options.log_json)
    manifest = cached_manifest(invite.run_id)
    assert manifest is not None
    activity.print_line("the run is over; saving its model")
    try:
        summary = run_once(lambda: save_final_model(invite, manifest, root))
    except (DecentraError, OSError) as error:
        pull_command = shell_command("decentra", "pull", root, "my-model")
        activity.print_line(
            f"could not save the model: {error}. This peer keeps the weights; to retry, run: "
            f"{pull_command}"
        )
        return None
    activity.print_line(describe_model(summary))
    return summary
