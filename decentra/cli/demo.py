"""``demo``: a whole swarm on this machine through the real commands: host, peers, a kill, a
return, the end, the model. Only starts and watches.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decentra.auth.invite import parse_invite
from decentra.averaging.client import AveragingClient
from decentra.cli import look
from decentra.errors import DecentraError, Unreachable
from decentra.monitoring import reader
from decentra.monitoring.logs import TAKES_PART
from decentra.runs.create_pretraining import create
from decentra.runs.export import pull
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import StopRequest, die_with_parent
from decentra.storage.files import Folder
from decentra.storage.output_folder import OutputFolder

DEMO_SETTINGS: tuple[str, ...] = (
    'name="demo"',
    "rounds.up=1gbit",  # no line is spared here
    # all peers share the cores of one machine, so merges cost training time
    "rounds.inner_steps=10",
)
# shares of the run's rounds; the last: what the least trained expert must have
KILL_AT, BACK_AFTER, EXPERT_SHARE = 0.35, 0.12, 0.6
# a shorter demo has no fixed end, since the killed peer may need more merges to come back
LONG_ROUNDS = 24
LOOK_S, SAY_S, READY_S, DEADLINE_S = 1.0, 10.0, 120.0, 1500.0
RESULT_FILE = "decentra-demo.json"
HOST = "--address 127.0.0.1 --listen 127.0.0.1 --bootstrap-port 0 --service-port 0 --json"
PEER = "--listen /ip4/127.0.0.1/tcp/0 --threads 1 --json"


class Child:
    """One process of the demo; its output goes to files."""

    def __init__(self, root: Path, name: str, *args: object) -> None:
        self.name, self._args = name, tuple(map(str, args))
        self._process: Any = None
        self._out, self._log = (root / "logs" / f"{name}.{kind}" for kind in ("out", "log"))

    async def start(self) -> None:
        env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
        command = sys.executable, "-m", "decentra.cli.main", *self._args
        with self._out.open("ab") as out, self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=out,
                stderr=log,
                env=env,
                start_new_session=True,
                preexec_fn=die_with_parent,
            )

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
        return self._process.returncode  # type: ignore[no-any-return]

    def kill(self) -> None:
        self._process.kill()

    async def end(self, patience_s: float) -> None:
        """Ask it to leave, insist after ``patience_s``."""
        if self._process is not None and self.exit_code is None:
            self._process.send_signal(signal.SIGINT)
            await self.wait(patience_s)
            if self.exit_code is None:
                self.kill()

    async def wait(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._process.wait()

    def last_json(self) -> dict[str, Any]:
        lines = [line for line in self._out.read_text().splitlines() if line.startswith("{")]
        return json.loads(lines[-1]) if lines else {}

    def tail(self) -> str:
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-8:])


class Demo:
    """``num_rounds``: the demo ends the run at this number of merges, once the killed peer is
    back.
    """

    def __init__(self, root: Path, num_peers: int, num_rounds: int) -> None:
        self.root, self.num_peers, self.num_rounds = root, num_peers, num_rounds
        self._began, self._children = time.monotonic(), list[Child]()  # the host first
        self._snap: dict[str, Any] = {}

    def say(self, text: str) -> None:
        print(f"[{time.monotonic() - self._began:6.1f} s] {text}", file=sys.stderr, flush=True)

    async def run(
        self, source: Path | None, settings: Sequence[str], stop: StopRequest
    ) -> dict[str, Any]:
        peers = [f"peer-{number}" for number in range(1, self.num_peers + 1)]
        names = ["run", "logs", "model", "invite.txt", RESULT_FILE, *peers]
        with OutputFolder(self.root, "demo").writing(names):
            (self.root / "logs").mkdir(exist_ok=True)
            return await self._run(source, settings, stop)

    async def _run(
        self, source: Path | None, settings: Sequence[str], stop: StopRequest
    ) -> dict[str, Any]:
        base = [] if source is not None else list(DEMO_SETTINGS)
        if source is None and self.num_rounds >= LONG_ROUNDS:
            # so that the learning rate falls towards the end
            base.append(f"stop.rounds={self.num_rounds}")
        run, manifest = await asyncio.to_thread(
            create, self.root / "run", source, [*base, *settings]
        )
        self.num_rounds = manifest.stop.rounds or self.num_rounds
        story = asyncio.ensure_future(self._story(run, manifest.data.domains))
        stop.on_stop(lambda _why: story.cancel())  # wherever it is
        try:
            return await story
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None
        finally:
            await asyncio.gather(
                *(child.end(10.0) for child in self._children), return_exceptions=True
            )

    async def _story(self, run: RunDir, domains: Sequence[str]) -> dict[str, Any]:
        invite = await self._start_all(run.root, domains)
        async with reader.watching(parse_invite(invite)) as client:
            found = await self._watch(run, client)
        self.say(f"the run is over: {self._snap['reason']}")
        await asyncio.gather(*(child.wait(60) for child in self._children[1:]))
        pulled = await pull(parse_invite(invite), self.root / "model")
        self.say("evaluating on the held-out parts of all domains")
        end = await asyncio.to_thread(look.evaluate_checkpoint, self.root / "model")
        last = {child.name: child.last_json() for child in self._children[1:]}
        peers = [m for m in self._snap["peers"] if m["role"] == "trainer"]
        first = [one["first_loss"] for one in last.values() if one.get("first_loss") is not None]
        found |= {
            "num_peers": len(peers),
            "num_experts": len(self._snap["tokens_per_expert"]),
            "experts_of": {m["name"]: m["experts"] for m in peers},
            "num_rounds": self._snap["num_rounds"],
            "rounds_least_expert": self._snap["rounds_least_expert"],
            "seconds": round(time.monotonic() - self._began, 1),
            "loss_start": sum(first) / len(first) if first else None,
            "loss_end": end["loss"],
            "loss_per_domain": end["loss_per_domain"],
            "anchors_equal": all(one.get("weights") == pulled["weights"] for one in last.values()),
            "sent_bytes_per_peer": round(sum(m["sent_bytes"] for m in peers) / max(1, len(peers))),
            "dir": str(self.root),
        }
        found["ok"] = (
            found["anchors_equal"]
            and self._is_enough()
            and (not first or found["loss_end"] < found["loss_start"])
        )
        (self.root / RESULT_FILE).write_text(json.dumps(found, indent=1))
        return found

    async def _start_all(self, run: Path, domains: Sequence[str]) -> str:
        """The host, and then its peers. Returns the invite."""
        self._children.append(host := Child(self.root, "host", "host", run, *HOST.split()))
        await host.start()
        deadline = time.monotonic() + READY_S
        while not (invite := host.last_json().get("invite")):
            if host.exit_code is not None or time.monotonic() > deadline:
                raise Unreachable(f"the host did not begin:\n{host.tail()}")
            await asyncio.sleep(0.2)
        self.say(f"see the run in a browser: {host.last_json()['page']}")
        # a file, since other users can read command lines
        Folder(self.root).replace("invite.txt", invite.encode())
        for index in range(self.num_peers):
            name, domain = f"peer-{index + 1}", domains[index % len(domains)]
            args = (
                "join",
                self.root / "invite.txt",
                "--name",
                name,
                "--dir",
                self.root / name,
                "--domain",
                domain,
                *PEER.split(),
            )
            self._children.append(peer := Child(self.root, name, *args))
            await peer.start()
            self.say(f"{name} joins, its own text: {domain}")
            if not index:
                await self._until_training(peer)
        return str(invite)

    async def _until_training(self, peer: Child) -> None:
        """The others load their libraries while it trains: a merge needs one peer only."""
        while peer.exit_code is None and TAKES_PART not in peer.tail():  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    async def _watch(self, run: RunDir, client: AveragingClient) -> dict[str, Any]:
        """Look every second until the run is over; kill one peer on the way, bring it back, and
        end the run as its organiser.
        """
        victim, manifest, said_at, first_s = self._children[-1], None, 0.0, None
        killed_at = back_at = number_then = (
            None  # merges of the dense module; all merges when it was back
        )
        is_back = False
        while time.monotonic() < self._began + DEADLINE_S:
            try:
                manifest, self._snap = await reader.fetch_status(client, manifest)
            except DecentraError as error:
                self.say(f"status: {error}")
                await asyncio.sleep(LOOK_S)
                continue
            rounds = self._snap["num_rounds"]
            if first_s is None and rounds:
                first_s = round(time.monotonic() - self._began, 1)
                self.say("first merge")
            if time.monotonic() > said_at + SAY_S:
                said_at = time.monotonic()
                self.say(f"{self._snap['headline']} The demo ends after {self.num_rounds}.")
            if (
                killed_at is None
                and rounds >= KILL_AT * self.num_rounds
                and self._snap["contributed"].get(victim.name)
            ):
                victim.kill()
                killed_at = rounds
                self.say(f"{victim.name} killed (kill -9)")
            elif (
                killed_at is not None
                and back_at is None
                and rounds >= killed_at + max(1, BACK_AFTER * self.num_rounds)
            ):
                await victim.start()
                back_at, number_then = rounds, self._snap["round"]["number"]
                self.say(f"{victim.name} started again")
            elif (
                number_then is not None
                and not is_back
                and self._snap["contributed"].get(victim.name, 0) > number_then
            ):
                is_back = True
                self.say(f"{victim.name} is in a merge again")
            elif is_back and not self._snap["is_stopping"] and self._is_enough():
                await client.command(
                    run.run_key(), "stop", f"the demo has its {self.num_rounds} rounds"
                )
            if self._snap["is_over"]:
                return {
                    "seconds_to_first_confirmed": first_s,
                    "peers_killed": int(killed_at is not None),
                    "peers_rejoined": int(is_back),
                }
            self._check_alive(victim if killed_at is not None and back_at is None else None)
            await asyncio.sleep(LOOK_S)
        raise Unreachable(
            f"the demo did not end within {DEADLINE_S:g} s; its logs are in {self.root / 'logs'}"
        )

    def _is_enough(self) -> bool:
        least_expert = min(self.num_rounds, max(1, round(EXPERT_SHARE * self.num_rounds)))
        return bool(
            self._snap["num_rounds"] >= self.num_rounds
            and self._snap["rounds_least_expert"] >= least_expert
        )

    def _check_alive(self, expected_dead: Child | None) -> None:
        for child in self._children:
            # the run may be over by now
            is_done = child is not self._children[0] and (
                child.exit_code == 0 or self._snap["is_stopping"]
            )
            if child.exit_code is not None and child is not expected_dead and not is_done:
                raise Unreachable(
                    f"{child.name} ended on its own; the end of its log:\n{child.tail()}"
                )


def report(found: dict[str, Any]) -> None:
    """Figures and the next step, for people."""
    from decentra.cli.output import print_table
    from decentra.monitoring.terminal import size

    start = "" if found["loss_start"] is None else f"{found['loss_start']:.3f} at the start, "
    print_table(
        {
            "held-out loss": f"{start}{found['loss_end']:.3f} at the end (shared model, mean over the domains)",
            "merges": f"{found['num_rounds']}, at least {found['rounds_least_expert']} of each expert",
            "first merge": f"{found['seconds_to_first_confirmed']} s after the start; all of it {found['seconds']} s",
            "weights": "the same at every peer" if found["anchors_equal"] else "NOT the same",
            "sent by each": size(found["sent_bytes_per_peer"]),
            "model": f"{found['dir']}/model",
        }
    )
    print(f"\nit writes:\n{found['sample']}\n\nWith other people's machines, on the reachable one:")
    print(
        "  decentra init my-run && decentra host my-run --address YOUR_PUBLIC_NAME\nand on each of the others the line that it prints."
    )
