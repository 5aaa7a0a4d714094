"""What must not break, tried with real processes for longer than tests do.

    python -m tests.chaos.all [--minutes 30] [--only kills,liars] [--json]     (make chaos)

simulate    500 swarms on virtual time with crashes, lost messages and full disks: ``python -m tests.sim``
kills       four peers and a host; every few seconds one of them is killed (kill -9) or frozen, and comes back
service     the host is killed again and again, twenty times
partition   a peer's cable is pulled for a while, in network namespaces: ``tests/netlab``
liars       three of eight peers train in the wrong direction; the merge is the robust one

Each prints what it found and whether it holds. After ``kills`` and ``service`` the log begins as it
was read before each kill, and all end with the weights that it names.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "e2e"))
from processes import Command, Lab, entries_of, lab, weights_of

from decentra.protocol import log
from decentra.runs.run_dir import RunDir
from tests.altered import altered

NAMES = ("anna", "ben", "cleo", "dora")
PAUSE_S = 10.0


def log_of(world: Lab, run: RunDir, number: int) -> list[log.LogEntry]:
    return entries_of(run, world.root / f"log-{number}")


def finish(world: Lab, run: RunDir, peers: list[Command]) -> dict[str, Any]:
    """End the run: whether all peers have the weights of the log."""
    code, _, err = world.run("stop", str(run.root), "--json")
    assert code == 0, err
    codes = [peer.exit_code(180) for peer in peers]
    lines = log_of(world, run, 0)
    weights = weights_of(lines)
    return {
        "is_one_model": codes == [0] * len(peers)
        and all(peer.last_json()["weights"] == weights for peer in peers),
        "entries": len(lines),
    }


def kills(world: Lab, minutes: float) -> dict[str, Any]:
    """Peers and host are killed or frozen in turn."""
    run, chance = world.init("rounds.every_s=0.5"), random.Random(0)
    host = world.host(run)
    invite = world.invite_of(host.start())
    peers = [world.peer("join", invite, name).start() for name in NAMES]
    world.contributions(invite, set(NAMES))
    num_kills, is_whole, known, back_s, until = (
        0,
        True,
        list[log.LogEntry](),
        list[float](),
        time.monotonic() + 60 * minutes,
    )
    while time.monotonic() < until:
        victim = chance.choice([host, *peers])
        if victim is not host and chance.random() < 0.3:
            victim.signal(signal.SIGSTOP)
            time.sleep(PAUSE_S)
            victim.signal(signal.SIGCONT)
            continue
        victim.kill()
        num_kills += 1
        began = time.monotonic()
        if victim is host:
            lines = log_of(world, run, num_kills)
            is_whole, known = is_whole and lines[: len(known)] == known, lines
            world.host_again(host, run, invite)
        else:
            time.sleep(chance.uniform(0, PAUSE_S / 2))
            victim.start()
        world.contributions(invite, set(NAMES))
        back_s.append(time.monotonic() - began)
        print(
            f"kill {num_kills}: {victim.name}, all contribute again after {back_s[-1]:.0f} s",
            file=sys.stderr,
            flush=True,
        )
    found = finish(world, run, peers)
    return found | {
        "kills": num_kills,
        "all_back_s": statistics.median(back_s),
        "is_log_whole": is_whole,
        "holds": is_whole and found["is_one_model"],
    }


def service(world: Lab, num_kills: int) -> dict[str, Any]:
    """The host is killed; seconds until the next merged round."""
    run = world.init()
    host = world.host(run)
    invite = world.invite_of(host.start())
    peers = [world.peer("join", invite, name).start() for name in NAMES[:2]]
    world.contributions(invite, set(NAMES[:2]))
    is_whole, known, waits_s = True, list[log.LogEntry](), list[float]()
    for number in range(1, num_kills + 1):
        host.kill()
        lines = log_of(world, run, number)
        is_whole, known = is_whole and lines[: len(known)] == known, lines
        num_rounds = host.num_rounds()
        world.host_again(host, run, invite)
        began = time.monotonic()
        world.wait_for("the next round", lambda least=num_rounds: host.num_rounds() > least)
        waits_s.append(time.monotonic() - began)
    found = finish(world, run, peers)
    return found | {
        "kills": num_kills,
        "next_round_s": max(waits_s),
        "is_log_whole": is_whole,
        "holds": is_whole and found["is_one_model"],
    }


def liars(world: Lab, num_rounds: int) -> dict[str, Any]:
    """Held-out loss with three liars of eight, next to the five honest ones alone."""
    losses = {}
    for arm, num_liars in (("honest", 0), ("attacked", 3)):
        part = Lab(world.root / arm)
        part.commands = world.commands  # all end with the outer lab
        run = part.init(
            "placement.experts_per_peer=4",
            "outer.merge=robust",
            f"stop.rounds={num_rounds}",
            "rounds.every_s=0",
        )
        host = part.host(run)
        invite = part.invite_of(host.start())
        peers = [
            part.peer("join", invite, f"p{i}", "--min-peers", str(5 + num_liars))
            for i in range(5 + num_liars)
        ]
        for peer in peers[5:]:
            peer.module = altered(climbs=1)
        for peer in peers:
            peer.start()
        for peer in peers:
            peer.exit_code(900)
        assert part.run("pull", invite, str(part.root / "model"), "--json")[0] == 0
        losses[arm] = part.run("model", "eval", str(part.root / "model"), "--json")[1]["loss"]
        part.close()
    return {"loss": losses, "holds": losses["attacked"] < 1.05 * losses["honest"]}


def command(*args: str) -> dict[str, Any]:
    done = subprocess.run([sys.executable, "-m", *args], stdout=subprocess.PIPE, text=True)
    last = (done.stdout.strip().splitlines() or [""])[-1]
    return {
        "said": json.loads(last) if last.startswith("{") else last,
        "holds": done.returncode == 0,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--minutes", type=float, default=30, help="of kills")
    parser.add_argument("--seeds", type=int, default=500)
    parser.add_argument("--only", default="simulate,kills,service,partition,liars")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    args = parser.parse_args()
    trials = {
        "simulate": lambda _: command("tests.sim", "--seeds", str(args.seeds), "--json"),
        "kills": lambda world: kills(world, args.minutes),
        "service": lambda world: service(world, 20),
        "partition": lambda _: command("pytest", "-q", "-m", "netlab", "tests/netlab"),
        "liars": lambda world: liars(world, 60),
    }
    results = {}
    for name in args.only.split(","):
        print(f"{name} ...", file=sys.stderr, flush=True)
        with (
            tempfile.TemporaryDirectory(prefix="decentra-chaos-") as folder,
            lab(Path(folder)) as world,
        ):
            results[name] = trials[name](world)
        print(f"{name}: {json.dumps(results[name])}", flush=True)
    is_ok = all(found["holds"] for found in results.values())
    if args.json:
        print(json.dumps({"ok": is_ok, "results": results}))
    return not is_ok


if __name__ == "__main__":
    sys.exit(main())
