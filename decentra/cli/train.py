"""``join``: this process trains. It has neither gRPC nor p2p: those run in one beside it, which is
forked before the training begins.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from decentra.cli.output import print_json
from decentra.cli.privacy import JOIN_NOTICE
from decentra.errors import ConfigError, DecentraError, ExitCode, is_raised_by_decentra
from decentra.ipc.sidecar import SidecarProcess, processes, shared_memory
from decentra.runs.cache import fetched_model
from decentra.runs.peer_state import expected_share_size
from decentra.runtime import interrupts
from decentra.runtime.system import shell

if TYPE_CHECKING:
    from decentra.auth.invite import Invite
    from decentra.config import Manifest, PeerConfig
    from decentra.swarm.swarm import Swarm

TELL_S = 10.0


class Forked:
    """As much of ``subprocess.Popen`` as ``Beside`` needs."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    def wait(self, timeout_s: float) -> None:
        """Raises TimeoutError."""
        until = time.monotonic() + timeout_s
        while self._pid and os.waitpid(self._pid, os.WNOHANG) == (0, 0):
            if time.monotonic() > until:
                raise TimeoutError
            time.sleep(0.02)
        self._pid = 0

    def kill(self) -> None:
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)


class StopHandler:
    """The first Ctrl-C ends the training after a last exchange, the second at once."""

    def __init__(self) -> None:
        self.swarm: Any = None  # or the callback that has it
        self.reason = ""
        for number in interrupts.heard():
            signal.signal(number, self._interrupted)

    def _interrupted(self, number: int, _frame: object) -> None:
        # the second time, or before there was anything to exchange
        if self.reason or self.swarm is None:
            interrupts.end()
        self.reason = interrupts.SIGNALS[signal.Signals(number)]
        self.swarm.stop(self.reason)
        print(
            "leaving after this step and a last exchange; Ctrl-C leaves at once",
            file=sys.stderr,
            flush=True,
        )


def fork_peer(peer: Callable[[Sequence[int]], int]) -> tuple[socket.socket, int, Forked]:
    """Run ``peer``, which gets descriptors of a socket and of memory, in a process of its own;
    its result is the exit code.
    """
    line, theirs = socket.socketpair()
    memory = shared_memory()
    if pid := os.fork():
        theirs.close()
        return line, memory, Forked(pid)
    code = int(ExitCode.FAILED)
    try:
        line.close()
        os.setsid()  # a terminal's Ctrl-C is not for it
        torch.set_num_threads(1)
        code = peer((theirs.detach(), memory))
    except SystemExit as end:
        code = int(end.code or 0)
    except (
        DecentraError
    ) as error:  # the training ended before this process could tell it: it says why itself
        code = int(error.exit_code)
    except BaseException:
        import traceback

        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def run(
    invite: str,
    line: Invite,
    peer: PeerConfig,
    member: Callable[[Sequence[int]], int],
    check: Callable[[Manifest], None],
    *,
    as_json: bool,
    may_follow: bool,
) -> None:
    """Train until the run is over or Ctrl-C. ``check`` raises ConfigError where the options are not
    for this run. ``may_follow``: the user's data may go into a next run. Raises DecentraError.
    """
    began_s, (socket_, memory, process) = time.monotonic(), fork_peer(member)
    beside = processes[invite, peer.name or "peer"] = SidecarProcess(socket_, memory, process)
    stopping: StopHandler | None = None
    try:
        first = beside.hear(float("inf")) or {}
        if "files" not in first:
            raise _ended(
                first.get(
                    "over", "the process that exchanges weights ended; its last words say why"
                ),
                first.get("exit_code", ExitCode.FAILED),
            )
        manifest = fetched_model(line.run_id)
        assert manifest is not None
        check(manifest)
        if peer.data:
            print(JOIN_NOTICE, file=sys.stderr, flush=True)
        stopping = StopHandler()
        recipe = _finetune if manifest.kind.is_finetuning else _pretrain
        swarm, num_steps, losses = recipe(invite, manifest, peer, stopping)
    except DecentraError:
        if stopping is None or not stopping.reason:
            raise
        beside.close(5.0)
        interrupts.end()  # before it had begun
    finally:
        beside.close(5.0)
    if not swarm.result and not stopping.reason:
        raise _ended(swarm.reason, swarm.exit_code)
    next_invite_file = swarm.result.get("next_invite_file")
    if next_invite_file and not stopping.reason:
        if may_follow or not peer.data:
            _join_instead(invite, next_invite_file)
        print(
            "the run goes on as another one, which may have other rules and peers. Your data goes "
            f"there only with --follow. Look at it with {shell('decentra', 'show', next_invite_file)}"
            ", and give that file to 'decentra join' to take part",
            file=sys.stderr,
        )
    measured = {"shared_loss": swarm.shared_loss, "first_loss": swarm.first_loss}
    if None not in measured.values() and not as_json:
        losses_said = f"{swarm.shared_loss:.3f}, {swarm.first_loss:.3f} at first"
        print(
            f"the shared model's loss on text that you did not train on: {losses_said}",
            file=sys.stderr,
        )
    reason, seconds = (
        stopping.reason or swarm.reason or "all its steps are done",
        round(time.monotonic() - began_s, 1),
    )
    if as_json:
        found = {
            "ok": True,
            "reason": reason,
            "num_steps": num_steps,
            "losses": losses,
            "seconds": seconds,
        }
        print_json(swarm.result | found | measured | swarm.metrics())
    else:
        print(
            f"left after {num_steps} steps in {seconds:.0f} s: {reason}. 'decentra pull INVITE my-model' gets the model",
            file=sys.stderr,
        )


def _join_instead(invite: str, next_invite_file: str) -> NoReturn:
    """Replaces this process by the same command for another run."""
    print("the run goes on as another one; this peer follows", file=sys.stderr, flush=True)
    words = [next_invite_file if word == invite else word for word in sys.argv[1:]]
    os.execv(sys.executable, [sys.executable, "-P", "-m", "decentra.cli.main", *words])


def _ended(reason: str, exit_code: int) -> DecentraError:
    error = DecentraError(reason)
    error.exit_code = ExitCode(exit_code)
    return error


def _own_options(invite: str) -> list[str]:
    """This command's, for a process beside it that has to be started again."""
    words = sys.argv[1:]
    return (
        [word for word in words[words.index("join") + 1 :] if word != invite]
        if "join" in words
        else []
    )


def _of_swarm(figures: Mapping[str, float]) -> str:
    """The peer's part in the run, for people; empty until it is known."""
    if "swarm/rounds" not in figures:
        return ""
    from decentra.monitoring.terminal import size

    return f"; merges {figures['swarm/rounds']:.0f}, peers {figures['swarm/peers']:.0f}, {size(figures['swarm/sent_bytes'])} sent"


def _pretrain(
    invite: str, manifest: Manifest, peer: PeerConfig, stopping: StopHandler
) -> tuple[Swarm, int, list[float]]:
    from decentra.recipes.pretrain import train
    from decentra.swarm.swarm import Swarm

    losses, said_s = [(0, 0.0)], [0.0]

    def join(model: Any, optimizer: Any) -> Swarm:
        swarm = Swarm(
            invite,
            model,
            optimizer,
            name=peer.name or "peer",
            wait_for_others=peer.max_steps is None,
            min_peers=peer.min_peers or 1,
            options=_own_options(invite),
        )
        stopping.swarm = swarm
        return swarm

    def say(step: int, loss: float) -> None:
        losses[-1] = step, loss
        if (now := time.monotonic()) > said_s[0] + TELL_S:
            said_s[0] = now
            losses.append((step, loss))
            print(
                f"step {step}: loss {loss:.3f}{_of_swarm(stopping.swarm.metrics())}",
                file=sys.stderr,
                flush=True,
            )

    swarm = train(manifest, peer, join, say)
    return swarm, losses[-1][0], [loss for step, loss in losses if step]


def _ask_about_tokenizer(invite: str) -> bool:
    """Returns whether the user accepts a tokenizer that is not the Hub's. It needs a terminal."""
    from decentra.recipes.finetuning_run import fetch_run

    if not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        return False
    warning = fetch_run(invite).tokenizer_warning()
    if not warning:
        return False
    print(f"{warning}.\nTrain with them? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _finetune(
    invite: str, manifest: Manifest, peer: PeerConfig, stopping: StopHandler
) -> tuple[Swarm, int, list[float]]:
    import datasets
    from transformers.utils import logging

    from decentra.recipes.finetune import train
    from decentra.swarm.callback import SwarmCallback

    class Peer(SwarmCallback):
        said_s = 0.0

        def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            super().on_step_end(args, state, control, **given)
            control.should_log |= time.monotonic() > self.said_s + TELL_S  # steps may take a minute

        def on_log(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            super().on_log(args, state, control, **given)
            if (loss := given.get("logs", {}).get("loss")) is not None:
                figures, self.said_s = (
                    {} if self.swarm is None else self.swarm.metrics(),
                    time.monotonic(),
                )
                print(
                    f"step {state.global_step}: loss {float(loss):.3f}{_of_swarm(figures)}",
                    file=sys.stderr,
                    flush=True,
                )

    datasets.disable_progress_bars()
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    arguments: dict[str, Any] = ({"max_steps": peer.max_steps} if peer.max_steps else {}) | (
        {"use_cpu": True} if peer.device == "cpu" else {}
    )
    if peer.device.startswith("cuda:"):
        os.environ["CUDA_VISIBLE_DEVICES"] = peer.device.removeprefix("cuda:")
    trust_tokenizer = peer.trust_tokenizer or _ask_about_tokenizer(invite)
    member = stopping.swarm = Peer(
        invite,
        name=peer.name or "peer",
        min_peers=peer.min_peers or 1,
        options=_own_options(invite),
    )
    try:
        # the Trainer prints its logs as Python dictionaries
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
            trainer = train(
                invite,
                list(peer.data),
                [member],
                peer.bits,
                expected_share_size(manifest, peer),
                trust_tokenizer,
                **{"disable_tqdm": True} | arguments | peer.sft,
            )
            if trainer.eval_dataset is not None and member.swarm is not None:
                member.swarm.measure(lambda: float(trainer.evaluate()["eval_loss"]))
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        if is_raised_by_decentra(error):
            raise  # a bug of ours, not arguments or rows that TRL cannot use
        reason = f"{type(error).__name__}: {str(error)[:1000]}"
        raise ConfigError(f"TRL cannot train this: {reason}") from error
    assert member.swarm is not None
    return (
        member.swarm,
        trainer.state.global_step,
        [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry],
    )
