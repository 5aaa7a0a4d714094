"""Measures how long a fast trainer waits for the rows of a public dataset.

    python -m tests.bench.rows_wait [--json] [--seconds 60]

The trainer is the recipe's stream in a real run, with SmolLM2's tokenizer. The dataset has
documents of 4 kB in row groups of 1,000, and comes over HTTP at 50 Mbit/s and 40 ms. A stand-in
step takes 50,000 tokens a second, and holds the GIL for half of its time.

Figures:
    wait_fraction   The time in which it waits for rows, from its first step on.
    first_wait_s    The wait for its very first batch.
    tokens_per_s    Its speed from the first step on, which also shows any loss to the GIL.
"""

from __future__ import annotations

import sysconfig
import time
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from decentra.config.peer import SidecarOptions
from decentra.runs.run_dir import RunDir
from decentra.swarm.trainer_swarm import TrainerSwarm
from decentra.train import fetch_run
from decentra.train.rows.public import PublicRows
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.support.command_line import repeat_option
from tests.support.home_links import HomeLink, home_links
from tests.support.processes import LocalCluster
from tests.support.public_data import serve_files, write_parquet

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
LINK = HomeLink(round_trip_ms=40, down_mbit=50, up_mbit=10)
TOKENS_PER_S = 50_000
WINDOW_TOKENS = 1024
WINDOWS_PER_STEP = 16
DOCUMENT_CHARS = 4000
GROUP_ROWS = 1000
NUM_ROWS = 72_000  # too many to keep in memory
SETTINGS = (
    "dataset.seed=0",
    "seed=0",
    "stop.peers=1",
    "rounds.min_interval_s=30",  # as with a model of a real size
    "model.config.hidden_size=16",
    "model.config.num_hidden_layers=1",
    f"model.config.max_position_embeddings={WINDOW_TOKENS}",
    f"sft.max_length={WINDOW_TOKENS}",
)


def write_documents(folder: Path) -> None:
    """Writes pieces of the source code of Python's library."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = "".join(file.read_text(errors="ignore") for file in files)
    starts = cycle(range(0, len(text) - DOCUMENT_CHARS, DOCUMENT_CHARS))
    numbered = enumerate(islice(starts, NUM_ROWS))
    rows = [{"text": f"{number} {text[at : at + DOCUMENT_CHARS]}"} for number, at in numbered]
    write_parquet(folder, rows, num_files=24, group_rows=GROUP_ROWS)


def stand_in_step(num_tokens: int) -> None:
    half_s = num_tokens / TOKENS_PER_S / 2
    end_s = time.thread_time() + half_s
    while time.thread_time() < end_s:
        pass
    time.sleep(half_s)


def measure(invite: str, url: str, folder: Path, duration_s: float) -> dict[str, Any]:
    run = fetch_run(invite, trust_tokenizer=True)
    public = PublicRows(run, {}, url)
    options = SidecarOptions(dir=folder / "peer", through_host=True)
    with TrainerSwarm(invite, run.model(), sidecar=options, wait_for_others=False) as swarm:
        windows = public.stream(swarm)
        waits_s: list[float] = []
        num_tokens = 0
        began_s = 0.0
        while not waits_s or time.monotonic() < began_s + duration_s:
            asked_s = time.monotonic()
            batch_tokens = sum(len(each["input_ids"]) for each in islice(windows, WINDOWS_PER_STEP))
            waits_s.append(time.monotonic() - asked_s)
            began_s = began_s or time.monotonic()
            stand_in_step(batch_tokens)
            swarm.step(batch_tokens)
            num_tokens += batch_tokens
        spent_s = time.monotonic() - began_s
        swarm.leave()
    return {
        "wait_fraction": sum(waits_s[1:]) / spent_s,
        "first_wait_s": waits_s[0],
        "tokens_per_s": num_tokens / spent_s,
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=60.0)
    args = parser.parse_args()
    with scratch_folder("rows-wait") as folder, ExitStack() as stack:
        write_documents(folder / "files")
        server = stack.enter_context(serve_files(folder / "files"))
        (port,) = stack.enter_context(home_links(urlsplit(server.url).port or 0, [LINK]))
        cluster = stack.enter_context(LocalCluster(folder))
        run = RunDir(folder / "run")
        options = ["--dataset", server.url, "--tokenizer", TOKENIZER]
        cluster.run("init", run.root, *options, *repeat_option("--set", SETTINGS))
        invite = cluster.invite_of(cluster.host(run).start())
        duration_s = 2.0 if args.quick else args.seconds
        figures = measure(invite, f"http://127.0.0.1:{port}/", folder, duration_s)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
