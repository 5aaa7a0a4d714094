"""Runs a whole swarm on this machine, through the real commands.

The demo starts a host and peers, kills one peer and restarts it, ends the run, and pulls and
evaluates the model. It only starts processes and watches them.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from decentra.averaging.client import AveragingClient
from decentra.config import parse_settings
from decentra.data.domains import embedded_domain_names, read_embedded_domain, write_domain
from decentra.demo.child_command import HOST_OPTIONS, PEER_OPTIONS, ChildCommand
from decentra.demo.display import CRASH_STYLES, CrashPhase, DemoDisplay, DemoProgress
from decentra.errors import DecentraError, Unreachable
from decentra.models.evaluate import evaluate, window_length
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.monitoring.status import RunReport, build_status
from decentra.protocol.auth.invite import Invite, parse_invite
from decentra.runs.creating.recipe import create_run
from decentra.runs.exporting.export import pull
from decentra.runs.loading import load_for_inference
from decentra.runs.reading import reader
from decentra.runs.run_dir import RunDir
from decentra.runtime import activity
from decentra.runtime.event_loop import StopRequest
from decentra.storage.files import Folder
from decentra.storage.output_folder import OutputFolder

DEMO_SETTINGS = (
    'name="demo"',
    "rounds.up=1gbit",  # traffic on loopback is free
    "codec.name=int2",
    "placement.experts_per_peer=4",  # all eight would fit, but the demo shows shares
    "rounds.inner_steps=10",  # all peers share one machine's cores, so rounds cost training time
)
EXCERPT_BYTES = 36_000  # of each other domain, so that a quarter of a peer's text is mixed
# Fractions of the run's rounds.
KILL_AT_FRACTION = 0.35
DOWNTIME_FRACTION = 0.12
MIN_EXPERT_FRACTION = 0.6  # the demo goes on until every expert has this many
# A shorter demo has no fixed end, because the killed peer may need more rounds to come back.
MIN_ROUNDS_FOR_FIXED_END = 24

STATUS_POLL_S = 1.0

RESULT_FILE = "decentra-demo.json"
INVITE_FILE = "invite.txt"
TEXTS_FOLDER = "texts"
MODEL_FOLDER = "model"
INITIAL_MODEL_FOLDER = "initial-model"


@dataclass(frozen=True)
class DemoResult:
    """The output of `decentra demo --json`. Losses are held-out, in nats per token."""

    ok: bool
    dir: str
    seconds: float
    seconds_to_first_round: float | None  # until the first round was done
    num_peers: int
    num_experts: int
    experts_of: dict[str, list[int]]  # by peer name
    domain_of: dict[str, str]  # by peer name
    num_rounds: int
    min_expert_rounds: int
    loss_start: float
    loss_end: float
    initial_loss_per_domain: dict[str, float]
    loss_per_domain: dict[str, float]
    weights_equal: bool  # every peer ended with the weights that were pulled
    peers_killed: int
    peers_rejoined: int
    sent_bytes_per_peer: int


class _CrashScenario:
    """Kills the last peer during the run, restarts it, and notices when its deltas count again."""

    def __init__(
        self,
        peers: Sequence[ChildCommand],
        num_rounds: int,
        display: DemoDisplay,
    ) -> None:
        self.victim = peers[-1]
        self.phase = CrashPhase.PENDING
        self._num_peers = len(peers)
        self._num_rounds = num_rounds
        self._display = display
        self._restart_round = 0.0
        self._commit_at_restart = 0

    async def advance(self, status: RunReport) -> None:
        """Moves on to the next phase if it is due."""
        name = self.victim.name
        num_rounds = status["num_rounds"]
        last_contribution = status["contributed"].get(name, 0)
        if self.phase is CrashPhase.PENDING:
            is_due = num_rounds >= KILL_AT_FRACTION * self._num_rounds
            if is_due and last_contribution and self._have_all_joined(status):
                self.victim.kill()
                self._restart_round = num_rounds + max(1, DOWNTIME_FRACTION * self._num_rounds)
                self._enter(CrashPhase.KILLED, f"{name} is killed (kill -9); the others train on")
        elif self.phase is CrashPhase.KILLED:
            if num_rounds >= self._restart_round:
                await self.victim.start()
                self._commit_at_restart = status["num_commits"]
                self._enter(CrashPhase.RESTARTED, f"{name} starts again, and catches up")
        elif self.phase is CrashPhase.RESTARTED and last_contribution > self._commit_at_restart:
            self._enter(CrashPhase.REJOINED, f"{name} is back: its work is in the model again")

    def _have_all_joined(self, status: RunReport) -> bool:
        """A peer that joined after the kill would be given the victim's experts."""
        trainers = [peer for peer in status["peers"] if peer["role"] == "trainer"]
        return sum(trainer["is_live"] for trainer in trainers) == self._num_peers

    def _enter(self, phase: CrashPhase, message: str) -> None:
        self.phase = phase
        self._display.report(f">>> {message}", CRASH_STYLES[phase])


class Demo:
    """One demo.

    Args:
        root: Where all files go. An earlier demo there is replaced.
        num_peers: How many trainers to start.
        num_rounds: The run ends after this many rounds, once the killed peer is back. A
            A lower `stop.rounds` in the run's settings ends it sooner.
        display: Shows the progress.
    """

    def __init__(
        self,
        root: Path,
        *,
        num_peers: int,
        num_rounds: int,
        display: DemoDisplay,
    ) -> None:
        self._root = root
        self._peer_names = [f"peer-{number}" for number in range(1, num_peers + 1)]
        self._num_rounds = num_rounds
        self._display = display
        self._domain_of: dict[str, str] = {}
        self._start_s = time.monotonic()
        self._first_round_s: float | None = None
        self._peers: list[ChildCommand] = []
        host_arguments = ["host", root / "run", *HOST_OPTIONS.split()]
        host_arguments += ["--trusted", "--uses", str(len(self._peer_names))]
        self._host = ChildCommand("host", host_arguments, root / "logs")

    async def run(
        self,
        source: Path | None,
        settings: Sequence[str],
        stop: StopRequest,
    ) -> DemoResult:
        """Runs the demo to its end, and leaves the model in `root / "model"`.

        Args:
            source: A run.toml. None uses the built-in settings.
            settings: Overrides, each as section.key=value.
            stop: Aborts the demo.

        Raises:
            KeyboardInterrupt: `stop` was set.
            Unreachable: A process failed, or the demo took too long.
        """
        outputs = ["run", "logs", MODEL_FOLDER, INITIAL_MODEL_FOLDER, INVITE_FILE, RESULT_FILE]
        outputs += [TEXTS_FOLDER, *self._peer_names]
        with OutputFolder(self._root, "demo").writing(outputs):
            (self._root / "logs").mkdir(exist_ok=True)
            run = await asyncio.to_thread(self._create_run, source, settings)
            task = asyncio.create_task(self._run_swarm(run))
            stop.on_stop(lambda _reason: task.cancel())
            try:
                return await task
            except asyncio.CancelledError:
                raise KeyboardInterrupt from None
            finally:
                shutdowns = [process.shut_down() for process in (self._host, *self._peers)]
                with activity.step("ending the processes"):
                    await asyncio.gather(*shutdowns, return_exceptions=True)

    @activity.step("creating the run")
    def _create_run(self, source: Path | None, settings: Sequence[str]) -> RunDir:
        # Otherwise the first peer would use up rounds while the others load their libraries.
        defaults = [f"stop.peers={len(self._peer_names)}"]
        if source is None:
            defaults += DEMO_SETTINGS
            if self._num_rounds >= MIN_ROUNDS_FOR_FIXED_END:
                # With a fixed end, the learning rate decays towards it.
                defaults.append(f"stop.rounds={self._num_rounds}")
        run = RunDir(self._root / "run")
        create_run(run.root, rules=source, settings=parse_settings([*defaults, *settings]))
        return run

    async def _run_swarm(self, run: RunDir) -> DemoResult:
        manifest = run.manifest()
        self._num_rounds = min(self._num_rounds, manifest.stop.rounds or self._num_rounds)
        with activity.step("starting the host"):
            invite = await self._start_host()
        with activity.step("saving the initial model"):
            await pull(invite, self._root / INITIAL_MODEL_FOLDER)
        with activity.step("starting the peers"):
            await self._start_peers(invite)

        crash = _CrashScenario(self._peers, self._num_rounds, self._display)
        async with reader.read_only_client(invite) as client:
            with activity.step("training"):
                status = await self._supervise(run, client, crash)
        self._display.report(f"the run is over: {status['reason']}")
        with activity.step("waiting for the peers to leave"):
            await asyncio.gather(*(peer.wait() for peer in self._peers))

        result = await self._evaluate(invite, status, crash)
        (self._root / RESULT_FILE).write_text(json.dumps(asdict(result), indent=1))
        return result

    async def _start_host(self) -> Invite:
        await self._host.start(prints_secrets=True)
        addresses = await self._host.read_json()
        if not addresses.get("invite"):
            raise Unreachable(f"the host did not start:\n{self._host.log_tail()}")
        self._display.report(f"see the run in a browser: {addresses['page']}")
        return parse_invite(addresses["invite"])

    async def _start_peers(self, invite: Invite) -> None:
        # The invite goes in a file, because other users can read command lines.
        Folder(self._root).replace(INVITE_FILE, invite.encode().encode())
        domains = embedded_domain_names()
        for index, name in enumerate(self._peer_names):
            domain = domains[index % len(domains)]
            texts = self._root / TEXTS_FOLDER / name
            await asyncio.to_thread(_write_texts, texts, domain)
            arguments = ["join", self._root / INVITE_FILE, *PEER_OPTIONS.split()]
            arguments += ["--name", name, "--dir", self._root / name, "--data", texts]
            peer = ChildCommand(name, arguments, self._root / "logs")
            self._peers.append(peer)
            self._domain_of[name] = domain
            await peer.start()
            self._display.report(f"{name} joins and trains on {domain}")

    async def _supervise(
        self,
        run: RunDir,
        client: AveragingClient,
        crash: _CrashScenario,
    ) -> RunReport:
        """Follows the run, ends it when it has enough rounds, and returns its final status."""
        manifest = run.manifest()
        last_error = ""
        while True:
            _check_running(self._host)
            try:
                status = build_status(await client.status(manifest))
            except DecentraError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    self._display.report(f"status: {error}")
                await asyncio.sleep(STATUS_POLL_S)
                continue

            if self._first_round_s is None and status["num_rounds"]:
                self._first_round_s = round(self._elapsed_s(), 1)

            may_stop = crash.phase is CrashPhase.REJOINED and not status["is_stopping"]
            if may_stop and self._has_enough_rounds(status):
                reason = f"the demo has its {self._num_rounds} rounds"
                await client.command(run.run_key(), "stop", reason)
            await crash.advance(status)
            self._show(status, crash)
            if status["is_over"]:
                return status
            self._check_peers(status, crash)
            await asyncio.sleep(STATUS_POLL_S)

    def _show(self, status: RunReport, crash: _CrashScenario) -> None:
        progress = DemoProgress(
            status=status,
            num_rounds=self._num_rounds,
            domain_of=self._domain_of,
            victim=crash.victim.name,
            phase=crash.phase,
        )
        self._display.update(progress)

    def _has_enough_rounds(self, status: RunReport) -> bool:
        min_expert_rounds = max(1, round(MIN_EXPERT_FRACTION * self._num_rounds))
        if status["min_expert_rounds"] < min_expert_rounds:
            return False
        return status["num_rounds"] >= self._num_rounds

    def _check_peers(self, status: RunReport, crash: _CrashScenario) -> None:
        """Raises `Unreachable` if a peer has ended that should be running."""
        if status["is_stopping"]:
            return
        for peer in self._peers:
            is_killed = peer is crash.victim and crash.phase is CrashPhase.KILLED
            # Exit code 0 means that the run has ended since `status` was read.
            if not is_killed and peer.exit_code != 0:
                _check_running(peer)

    async def _evaluate(
        self,
        invite: Invite,
        status: RunReport,
        crash: _CrashScenario,
    ) -> DemoResult:
        with activity.step("getting the model"):
            pulled = await pull(invite, self._root / MODEL_FOLDER)
        initial = await _evaluate_folder(self._root / INITIAL_MODEL_FOLDER)
        evaluation = await _evaluate_folder(self._root / MODEL_FOLDER)

        outputs = [peer.last_json() for peer in self._peers]
        weights_equal = all(output.get("weights") == pulled["weights"] for output in outputs)
        has_improved = evaluation["loss"] < initial["loss"]
        trainers = [peer for peer in status["peers"] if peer["role"] == "trainer"]
        sent_bytes = sum(trainer["sent_bytes"] for trainer in trainers)
        return DemoResult(
            ok=weights_equal and has_improved and self._has_enough_rounds(status),
            dir=str(self._root),
            seconds=round(self._elapsed_s(), 1),
            seconds_to_first_round=self._first_round_s,
            num_peers=len(trainers),
            num_experts=len(status["tokens_per_expert"]),
            experts_of={trainer["name"]: trainer["experts"] for trainer in trainers},
            domain_of=self._domain_of,
            num_rounds=status["num_rounds"],
            min_expert_rounds=status["min_expert_rounds"],
            loss_start=initial["loss"],
            loss_end=evaluation["loss"],
            initial_loss_per_domain=initial["loss_per_domain"],
            loss_per_domain=evaluation["loss_per_domain"],
            weights_equal=weights_equal,
            peers_killed=int(crash.phase is not CrashPhase.PENDING),
            peers_rejoined=int(crash.phase is CrashPhase.REJOINED),
            sent_bytes_per_peer=round(sent_bytes / max(1, len(trainers))),
        )

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._start_s


def _write_texts(folder: Path, own_domain: str) -> None:
    """Writes a peer's data: all of one domain, and an excerpt of each other."""
    domains = embedded_domain_names()
    start = domains.index(own_domain) * EXCERPT_BYTES
    excerpt = slice(start, start + EXCERPT_BYTES)
    for domain in domains:
        write_domain(domain, folder, slice(None) if domain == own_domain else excerpt)


async def _evaluate_folder(folder: Path) -> dict[str, Any]:
    with activity.step(f"evaluating {folder.name} on held-out text"):
        return await asyncio.to_thread(_losses_on_domains, folder)


def _losses_on_domains(folder: Path) -> dict[str, Any]:
    model = load_for_inference(folder)
    tokenizer = load_tokenizer(folder)
    losses = {}
    for domain in embedded_domain_names():
        text = read_embedded_domain(domain).held_out.decode(errors="replace")
        tokens = tokenizer.encode(text, add_special_tokens=False, verbose=False)
        losses[domain] = evaluate(model, tokens, window_length(model.config))
    return {"loss": fmean(losses.values()), "loss_per_domain": losses}


def _check_running(process: ChildCommand) -> None:
    if process.exit_code is not None:
        raise Unreachable(
            f"{process.name} ended on its own; the end of its log:\n{process.log_tail()}"
        )
