"""Measures what interruptions cost a real sync run, with the README's commands and defaults.

Three help desks with different topics teach SmolLM2 to sort Banking77. Every ten rounds the host
and all peers get Ctrl-C, and start again. The middle desk is excused for five rounds, and the
rollback that `status` then prints is run. The result is scored on the 1,118 test rows.

    python -m tests.bench.interruptions --json
"""

from __future__ import annotations

import json
import re
import shlex
import time
from pathlib import Path
from typing import Any

from decentra.protocol import roster
from decentra.protocol.run_state import RunState
from decentra.runs.peer_state import TRAINER_LOG_FILE
from decentra.runs.run_dir import RunDir
from tests.bench import banking
from tests.bench.commands import scratch_folder
from tests.bench.measure import make_parser, print_result, report_progress
from tests.bench.splits_trial import DENSE_MODEL
from tests.support.chats import write_jsonl
from tests.support.pretrained import pretrained
from tests.support.processes import Command, LocalCluster, read_log

ROUNDS_PER_EVENING = 10
EXCUSED_AFTER_ROUND = 30
NUM_EXCUSED_ROUNDS = 5
EXCUSED_DESK = "desk-middle"
DEADLINE_S = 1800.0


class Desks:
    """A host and three trainers, which can be stopped and started again."""

    def __init__(self, cluster: LocalCluster, *init_options: str | Path) -> None:
        self.cluster = cluster
        self.run = RunDir(cluster.root / "run")
        rows = banking.desks_by_topic()
        cluster.run("init", self.run.root, "--peers", str(len(rows)), *init_options)
        self.host = cluster.host(self.run).start()
        self.invite = cluster.invite_of(self.host)
        invites = cluster.run("invite", self.run.root, ",".join(rows))["invites"]
        self.peers: dict[str, Command] = {}
        for name, own_rows in rows.items():
            data = write_jsonl(cluster.root / f"{name}.jsonl", own_rows)
            self.peers[name] = cluster.peer("join", invites[name], name, "--data", str(data))

    def start(self, without: str = "") -> None:
        for name, peer in self.peers.items():
            if name != without and not peer.is_running:
                peer.start()

    def wait_for_round(self, number: int) -> None:
        def is_reached() -> bool:
            for peer in self.peers.values():
                assert not peer.returncode, peer.tail()
            rounds = self.host.events("committed")
            return bool(rounds) and rounds[-1]["number"] >= number

        self.cluster.wait_for(f"round {number}", is_reached, DEADLINE_S, poll_s=0.5)
        report_progress(f"round {number}")

    def stop_for_the_night(self) -> None:
        for command in (*self.peers.values(), self.host):
            command.interrupt(deadline_s=DEADLINE_S)
        self.cluster.restart_host(self.host, self.run, self.invite)

    def miss_rounds_and_follow_the_advice(self) -> str:
        """Returns what the rollback has answered."""
        self.start(without=EXCUSED_DESK)
        self.cluster.run("excuse", self.run.root, EXCUSED_DESK)
        self.wait_for_round(self.status()["num_rounds"] + NUM_EXCUSED_ROUNDS)
        (warning,) = [text for text in self.status()["coverage_warnings"] if EXCUSED_DESK in text]
        report_progress(warning)
        (command,) = re.findall(r"decentra (rollback .*)", warning)
        return self.cluster.run(*shlex.split(command), "--yes")["answer"]

    def status(self) -> dict[str, Any]:
        return self.cluster.status(str(self.run.root))

    def count_missed_slices(self) -> int:
        state = RunState(self.run.manifest())
        for logged in read_log(self.run):
            state.apply(logged.number, logged.entry)
        return sum(roster.kept_slices(state, name).count(None) for name in self.peers)

    def saving_s(self, name: str) -> float:
        """Returns the time that a trainer has spent on saving its optimizer's state."""
        lines = (self.cluster.root / name / TRAINER_LOG_FILE).read_text().splitlines()
        events = map(json.loads, lines)
        return sum(event["seconds"] for event in events if event["event"] == "optimizer-saved")


def measure(desks: Desks, test_rows: list[banking.Row]) -> dict[str, Any]:
    began_s = time.monotonic()
    evenings = range(ROUNDS_PER_EVENING, desks.run.manifest().stop.num_slices, ROUNDS_PER_EVENING)
    rollback = ""
    for last_round in evenings:
        desks.start()
        desks.wait_for_round(last_round)
        desks.stop_for_the_night()
        if last_round == EXCUSED_AFTER_ROUND:
            rollback = desks.miss_rounds_and_follow_the_advice()
    desks.start()
    for peer in desks.peers.values():
        peer.wait_for_success(DEADLINE_S)
    run_s = time.monotonic() - began_s

    model = desks.cluster.root / "model"
    pulled = desks.cluster.run("pull", desks.run.root, model)
    desks.host.interrupt()
    # A round waits for each peer, so in the worst case their pauses add up.
    saving_s = sum(map(desks.saving_s, desks.peers))
    report_progress("scoring")
    scores = banking.score(model, test_rows)
    return {
        "accuracy": banking.accuracy(scores),
        "loss": banking.loss(scores),
        "num_test_rows": len(test_rows),
        "num_restarts": len(evenings),
        "rollback": rollback,
        "num_missed_slices": desks.count_missed_slices(),
        "coverage": pulled["coverage"],
        "run_s": run_s,
        "saving_over_run": saving_s / run_s,
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the seed of the run")
    args = parser.parse_args()
    test_rows = banking.read_rows("test-all")
    with scratch_folder("interruptions") as folder, LocalCluster(folder) as cluster:
        options = ["--model", DENSE_MODEL]
        if args.quick:
            options = ["--model", str(pretrained(folder / "base")), "--rounds", "40"]
            test_rows = test_rows[:16]
        desks = Desks(cluster, *options, "--set", f"seed={args.seed}")
        print_result(measure(desks, test_rows), args.json)


if __name__ == "__main__":
    main()
