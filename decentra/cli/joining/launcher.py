"""Runs `decentra join` as several ranks on this machine, with the agent of torchrun.

It differs from the command `torchrun` in four ways. Ctrl-C lets the ranks leave the run, however
long that takes. An error that a restart cannot mend ends the command with its own exit code. Ranks
that ran out of memory start again with a plan that needs less. And the ranks meet in a private
folder, because torchrun's port has no authentication.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NoReturn

from decentra.cli.environment import HIDDEN_ARGUMENTS_VARIABLE
from decentra.errors import ExitCode, OutOfMemory, TrainingError
from decentra.runtime import activity, interrupts, job

INVITE_PLACEHOLDER = "INVITE"
_COMMAND = ("-P", "-m", "decentra.cli.main")
_FINAL_EXIT_CODES = frozenset(ExitCode) - {ExitCode.OK, ExitCode.FAILED}


def launch_ranks(
    invite: str,
    options: Sequence[str],
    *,
    num_ranks: int,
    max_restarts: int,
    variables: Mapping[str, str],
) -> NoReturn:
    """Replaces this process with the launcher, which frees what it has taken on the devices.

    Args:
        invite: The invite itself. It appears in no command line.
        options: The options of `decentra join` for each rank.
        num_ranks: How many ranks to start.
        max_restarts: How often all ranks are started again after one has died.
        variables: Added to the environment of the ranks.
    """
    arguments = [
        "-P",
        "-m",
        "decentra.cli.joining.launcher",
        str(num_ranks),
        str(max_restarts),
        *options,
    ]
    _replace_process(arguments, invite, variables)


def restart_join(invite: str, options: Sequence[str], variables: Mapping[str, str]) -> NoReturn:
    """Replaces this process with a single `decentra join`. See `launch_ranks` for the arguments."""
    _replace_process([*_COMMAND, "join", INVITE_PLACEHOLDER, *options], invite, variables)


def restart_on_one_device(device: str) -> None:
    """Starts this command again with only the best GPU visible, if it sees several.

    A `Trainer` would take them all. `device` is the command's `--device`.
    """
    from decentra.devices.plan import PlanRequest, choose_accelerators
    from decentra.devices.survey import read_machine
    from decentra.runtime import devices

    chosen = choose_accelerators(read_machine(device), PlanRequest(device=device, num_ranks=1))
    if chosen and len(devices.visible_devices()) > 1:
        variables = devices.narrowed_visibility([chosen[0].device])
        _replace_process([*_COMMAND, *sys.argv[1:], "--device", "auto"], "", variables)


def restart_with_fallback(
    error: OutOfMemory, arguments: Sequence[str], invite: str = ""
) -> NoReturn:
    """Replaces this process with one whose plan needs less memory. A rank only ends.

    Args:
        error: Names that plan.
        arguments: Those of the new `decentra` command.
        invite: Stands for `INVITE_PLACEHOLDER` among them.

    Raises:
        TrainingError: There is no such plan, or a launcher has to start all ranks again.
    """
    if error.fallback is None:
        raise TrainingError(
            f"{error}, and no plan needs less. Close other programs that use it, leave out --bits, "
            "or take shorter rows (--sft max_length=N) or, with 'join', fewer experts "
            "(--num-experts)"
        ) from error
    fallback = str(error.fallback)
    notice = f"{error}; the training starts again with a plan that needs less"
    if not job.is_rank():
        activity.print_line(notice)
        _replace_process([*_COMMAND, *arguments], invite, {job.FALLBACK_VARIABLE: fallback})
    if not job.leave_note(job.FALLBACK_NOTE, fallback):
        notice = f"{error}. Start the job again with {job.FALLBACK_VARIABLE}={fallback}"
    raise TrainingError(notice) from error


def _replace_process(
    arguments: Sequence[str], invite: str, variables: Mapping[str, str]
) -> NoReturn:
    hidden = {HIDDEN_ARGUMENTS_VARIABLE: json.dumps({INVITE_PLACEHOLDER: invite} if invite else {})}
    environment = {**os.environ, **variables, **hidden}
    os.execve(sys.executable, [sys.executable, *arguments], environment)


class _SignalForwarder:
    """Passes the first signal on to the ranks, and kills them at the second."""

    def __init__(self) -> None:
        self.has_signal = False
        for number in interrupts.handled_signals():
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: object) -> None:
        import psutil

        ranks = psutil.Process().children()
        if not ranks:
            raise SystemExit(interrupts.EXIT_CODE)
        for rank in ranks:
            with suppress(psutil.NoSuchProcess):
                rank.send_signal(signal.SIGKILL if self.has_signal else number)
        self.has_signal = True


def _run_ranks(folder: str, num_ranks: int, options: Sequence[str]) -> dict[int, int]:
    """Returns the exit codes of the ranks that failed first; negative ones are signals."""
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.launcher.api import LaunchConfig, elastic_launch

    os.environ[job.FOLDER_VARIABLE] = folder
    config = LaunchConfig(
        min_nodes=1,
        max_nodes=1,
        nproc_per_node=num_ranks,
        logs_specs=DefaultLogsSpecs(log_dir=folder),
        run_id="decentra",
        rdzv_backend="c10d",
        rdzv_endpoint=f"{folder}/rendezvous",
        rdzv_configs={"store_type": "file"},
        max_restarts=0,
        local_addr="localhost",
        signals_to_handle="SIGQUIT",
    )
    try:
        elastic_launch(config, sys.executable)(*_COMMAND, "join", INVITE_PLACEHOLDER, *options)
    except ChildFailedError as error:
        return {rank: failure.exitcode for rank, failure in error.failures.items()}
    return {}


def _supervise(num_ranks: int, max_restarts: int, options: Sequence[str]) -> int:
    """Runs the ranks until they end for good, and returns the exit code of the command."""
    signals = _SignalForwarder()
    num_restarts = 0
    while True:
        with tempfile.TemporaryDirectory(prefix="decentra-job-") as folder:
            failures = _run_ranks(folder, num_ranks, options)
            fallback = job.read_note(folder, job.FALLBACK_NOTE)
        if not failures:
            return ExitCode.OK
        if signals.has_signal:
            return interrupts.EXIT_CODE
        final_codes = _FINAL_EXIT_CODES.intersection(failures.values())
        if final_codes:
            return min(final_codes)
        if fallback is not None:  # the plans run out, so this needs no other limit
            os.environ[job.FALLBACK_VARIABLE] = fallback
            continue

        cause = _describe_failure(failures)
        if num_restarts == max_restarts:
            activity.print_line(f"decentra: {cause}, and --max-restarts {max_restarts} is used up")
            return ExitCode.FAILED
        num_restarts += 1
        activity.print_line(f"{cause}; the peer starts again ({num_restarts} of {max_restarts})")


def _describe_failure(failures: Mapping[int, int]) -> str:
    """Names a killed rank before one that has only noticed it."""
    rank = min(failures, key=failures.__getitem__)
    code = failures[rank]
    if code < 0:
        return f"rank {rank} was ended by signal {-code}"
    return f"rank {rank} ended with exit code {code}"


def main() -> None:
    """Takes the arguments that `launch_ranks` gives."""
    num_ranks, max_restarts, *options = sys.argv[1:]
    logging.disable(logging.ERROR)  # the agent would repeat what the ranks have said
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    loopback = "lo0" if sys.platform == "darwin" else "lo"
    os.environ.setdefault("GLOO_SOCKET_IFNAME", loopback)
    os.environ.setdefault("NCCL_SOCKET_IFNAME", loopback)
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    sys.exit(int(_supervise(int(num_ranks), int(max_restarts), options)))


if __name__ == "__main__":
    main()
