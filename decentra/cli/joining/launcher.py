"""Runs `decentra join` as several ranks on this machine, using torchrun's elastic agent.

A rank is one training process, and all ranks together act as one peer. A device plan specifies
how the model is placed in memory, including its precision and parallelism strategy.

This launcher differs from the `torchrun` command in four ways:

- After Ctrl-C, it waits without a timeout for the ranks to leave the run.
- If a restart cannot fix an error, it exits with that error's exit code.
- If the device plan fails, such as for lack of memory, it restarts the ranks with another one.
- The rendezvous uses a private folder, because torchrun's port has no authentication.
"""

import json
import logging
import os
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NoReturn

lazy import psutil
lazy from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
lazy from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
lazy from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from decentra.cli.environment import HIDDEN_ARGUMENTS_VARIABLE
from decentra.errors import ExitCode, PlanFailed, TrainingError
from decentra.runtime import activity, interrupts, job
lazy from decentra.devices.plan import PlanRequest, choose_accelerators
lazy from decentra.devices.survey import read_machine
lazy from decentra.runtime import devices

INVITE_PLACEHOLDER = "INVITE"
_COMMAND = ("-P", "-m", "decentra.cli.main")
_RESTARTS = {job.UNCOMPILED: "with a device plan for uncompiled training", job.FP32: "in fp32"}
_FINAL_EXIT_CODES = frozenset(ExitCode) - {ExitCode.OK, ExitCode.FAILED}


def launch_ranks(
    invite: str,
    options: Sequence[str],
    *,
    num_ranks: int,
    max_restarts: int,
    variables: Mapping[str, str],
) -> NoReturn:
    """Replaces this process with the launcher, which releases this process's device memory.

    Args:
        invite: The encoded invite. It is passed in the environment, not on a command line.
        options: The options of `decentra join` for each rank.
        num_ranks: The number of ranks to start.
        max_restarts: The maximum number of times that all ranks are restarted after one fails.
        variables: Additional environment variables for the ranks.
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


def restart_on_one_device(device: str, arguments: Sequence[str] = (), invite: str = "") -> None:
    """Restarts this command with only the best GPU visible, if several are visible.

    The transformers `Trainer` would otherwise use all GPUs. `device` is the value of `--device`.
    The other arguments are as for `restart_with_fallback`, and default to this command's own.
    """
    accelerators = choose_accelerators(
        read_machine(device), PlanRequest(device=device, num_ranks=1)
    )
    if accelerators and len(devices.visible_devices()) > 1:
        variables = devices.narrowed_visibility([accelerators[0].device])
        words = [*(arguments or sys.argv[1:]), "--device", "auto"]
        _replace_process([*_COMMAND, *words], invite, variables)


def restart_with_fallback(
    error: PlanFailed, arguments: Sequence[str], invite: str = ""
) -> NoReturn:
    """Restarts this process with another device plan.

    In a multi-rank job, the launcher performs the restart. The rank only records the new plan for
    the launcher and raises an error.

    Args:
        error: The failure, whose `remedy` identifies the next plan.
        arguments: The arguments of the new `decentra` command.
        invite: The invite that replaces `INVITE_PLACEHOLDER` in `arguments`.

    Raises:
        TrainingError: No plan needs less memory, or this process is a rank.
    """
    if error.remedy is None:
        raise TrainingError(
            f"{error}, and no device plan needs less memory. Close other programs, omit --bits, or "
            "use shorter sequences (--sft max_length=N) or, with 'join', fewer experts "
            "(--num-experts). The organiser can also create the run with --bits 4"
        ) from error
    fallback = job.add_remedy(error.remedy)
    how = _RESTARTS.get(error.remedy, "with a device plan that needs less memory")
    notice = f"{error}; restarting {how}"
    if not job.is_rank():
        activity.print_line(notice)
        _replace_process([*_COMMAND, *arguments], invite, {job.FALLBACK_VARIABLE: fallback})
    if not job.write_note(job.FALLBACK_NOTE, fallback):
        notice = f"{error}. Restart the job with {job.FALLBACK_VARIABLE}={fallback}"
    raise TrainingError(notice) from error


def _replace_process(
    arguments: Sequence[str], invite: str, variables: Mapping[str, str]
) -> NoReturn:
    hidden = {HIDDEN_ARGUMENTS_VARIABLE: json.dumps({INVITE_PLACEHOLDER: invite} if invite else {})}
    environment = {**os.environ, **variables, **hidden}
    os.execve(sys.executable, [sys.executable, *arguments], environment)


class _SignalForwarder:
    """Forwards the first signal to the ranks, and kills them on the second signal."""

    def __init__(self) -> None:
        self.has_signal = False
        self.exit_code = interrupts.EXIT_CODE  # if the ranks cannot leave cleanly
        for number in interrupts.handled_signals():
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: object) -> None:
        ranks = psutil.Process().children()
        if number == signal.SIGTERM:
            self.exit_code = ExitCode.PREEMPTED
        if not ranks:
            raise SystemExit(int(self.exit_code))
        for rank in ranks:
            with suppress(psutil.NoSuchProcess):
                rank.send_signal(signal.SIGKILL if self.has_signal else number)
        self.has_signal = True


def _run_ranks(folder: str, num_ranks: int, options: Sequence[str]) -> dict[int, int]:
    """Runs the ranks once, and returns the exit codes of the failed ranks, keyed by rank.

    A negative code means that the rank was killed by a signal.
    """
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
    """Runs the ranks, restarting them after failures, and returns the command's exit code."""
    signals = _SignalForwarder()
    num_restarts = 0
    while True:
        with tempfile.TemporaryDirectory(prefix="decentra-job-") as folder:
            failures = _run_ranks(folder, num_ranks, options)
            fallback = job.read_note(folder, job.FALLBACK_NOTE)
            is_preempted = job.read_note(folder, job.PREEMPTED_NOTE) is not None
        if not failures:
            return ExitCode.PREEMPTED if is_preempted else ExitCode.OK
        if signals.has_signal:
            return signals.exit_code
        final_codes = _FINAL_EXIT_CODES.intersection(failures.values())
        if final_codes:
            return min(final_codes)
        if fallback is not None:  # there are finitely many plans, so no restart limit is needed
            os.environ[job.FALLBACK_VARIABLE] = fallback
            continue

        cause = _describe_failure(failures)
        if num_restarts == max_restarts:
            activity.print_line(
                f"decentra: {cause}; restart limit reached (--max-restarts {max_restarts})"
            )
            return ExitCode.FAILED
        num_restarts += 1
        activity.print_line(f"{cause}; restarting the peer ({num_restarts} of {max_restarts})")


def _describe_failure(failures: Mapping[int, int]) -> str:
    """Describes one failure. A rank killed by a signal is preferred, as the likely root cause."""
    rank = min(failures, key=failures.__getitem__)
    code = failures[rank]
    if code < 0:
        return f"rank {rank} was killed by signal {-code}"
    return f"rank {rank} exited with code {code}"


def main() -> None:
    """Runs the launcher with the command-line arguments passed by `launch_ranks`."""
    num_ranks, max_restarts, *options = sys.argv[1:]
    logging.disable(logging.ERROR)  # the elastic agent would repeat the ranks' error messages
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    loopback = "lo0" if sys.platform == "darwin" else "lo"
    os.environ.setdefault("GLOO_SOCKET_IFNAME", loopback)
    os.environ.setdefault("NCCL_SOCKET_IFNAME", loopback)
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    sys.exit(int(_supervise(int(num_ranks), int(max_restarts), options)))


if __name__ == "__main__":
    main()
