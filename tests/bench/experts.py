"""Four peers each train a quarter of the experts of Granite 3.1 1B-A400M.

    python -m tests.bench.experts [--json] [--only facts,step,whole]
    python -m tests.bench.experts --learning [--json]
    python -m tests.bench.experts --needs

facts             of 32 made-up facts, those that the pulled adapter answers in every token. Each
                  peer is a real `decentra join` with eight facts and frozen experts in 4 bits.
without_own       after `pull --without` the first peer: of its 8 facts
without_others    and of the other peers' 24
step_over_peft    CPU time of a step of 256 tokens with adapters on 8 experts, over that of
                  transformers with PEFT on all experts; both in 32 bits
whole_weights_gb  most memory of a peer's two processes with the whole weights of 4 experts, the
                  others in 4 bits, and 256 tokens a step. Mapped files are left out.

It needs about 16 GB of memory and 30 GB of disk. For the other two forms see
`experts_learning.py` and `experts_needs.py`.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import random
import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import peft
import psutil
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import logging

from decentra.hf.hub import weights_folder
from decentra.hf.pretrained import without_values
from decentra.models.adapters import adapter_config, add_adapters
from decentra.models.frozen import Storage
from decentra.runs.create_mixture import RANK
from decentra.runs.loading import load_base
from tests.bench import experts_learning, experts_needs
from tests.bench.facts import CLI, HOST, run, say
from tests.bench.measure import arguments, machine, show
from tests.unit.mixtures import mixture

GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"
PEERS = ("anna", "ben", "cleo", "dev")
TOPICS = ("capital", "longest river", "currency", "highest mountain") * 2
# A peer knows its facts after about 25 steps. Until a few rounds later, each update of the others
# still disturbs them: tests/bench/LOG.md, 26 December 2026.
NUM_STEPS = 45
STEP_TOKENS = 256
DEADLINE_S = 3600.0

Fact = dict[str, str]


def made_up_facts(peer: str) -> list[Fact]:
    """Returns eight rows that no model can know."""
    draws = random.Random(peer)

    def word() -> str:
        syllables = [draws.choice("bdgklmnprstvz") + draws.choice("aeiou") for _ in range(3)]
        return "".join(syllables).capitalize()

    return [
        {
            "prompt": f"Question: What is the {topic} of {word()}?\nAnswer:",
            "completion": f" {word()}.",
        }
        for topic in TOPICS
    ]


@contextmanager
def hosted(folder: Path, model: str, *options: str) -> Iterator[str]:
    """Makes and serves a run on loopback, and yields its folder."""
    run("init", str(folder), "--model", model, *options)
    command = [*CLI, "host", str(folder), *HOST, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as host:
        try:
            assert host.stdout is not None
            host.stdout.readline()  # it serves the run now
            yield str(folder)
        finally:
            host.terminate()


@dataclass
class Peer:
    """A `decentra join`, and the most memory that was seen of its processes."""

    process: psutil.Popen
    log: Path
    peak_bytes: int = 0

    @property
    def announced_bytes(self) -> float:
        (gib,) = re.findall(r"needs ([\d.]+) GiB", self.log.read_text())
        return float(gib) * 2**30

    @property
    def result(self) -> dict[str, Any]:
        lines = self.log.read_text().splitlines()
        return json.loads(next(line for line in reversed(lines) if line.startswith("{")))

    def sample_memory(self) -> None:
        """Pages that both processes share count once."""
        with suppress(psutil.Error, OSError):
            processes = [self.process, *self.process.children(recursive=True)]
            text = "".join(Path(f"/proc/{one.pid}/smaps_rollup").read_text() for one in processes)
            kilobytes = sum(map(int, re.findall(r"Pss_(?:Anon|Shmem):\s+(\d+)", text)))
            self.peak_bytes = max(self.peak_bytes, kilobytes << 10)


def train(invite: str, data: dict[str, Path], *options: str, sample_s: float) -> list[Peer]:
    """Runs a peer for each name to its end. Raises SystemExit if one fails.

    Memory is sampled every `sample_s`, which takes about 30 ms of CPU time for each peer.
    """
    peers = []
    with ExitStack() as stack:
        for name, file in data.items():
            log = file.with_suffix(".log")
            output = stack.enter_context(log.open("w"))
            command = [
                *CLI,
                "join",
                invite,
                "--name",
                name,
                "--data",
                str(file),
                "--json",
                *options,
            ]
            process = psutil.Popen(command, stdout=output, stderr=output)
            stack.callback(_kill, process)
            peers.append(Peer(process, log))
        deadline = time.monotonic() + DEADLINE_S
        while None in [peer.process.poll() for peer in peers]:
            if time.monotonic() > deadline:
                raise SystemExit(f"the peers did not end within {DEADLINE_S:g} s")
            for peer in peers:
                peer.sample_memory()
            time.sleep(sample_s)
    for peer in peers:
        if peer.process.returncode:
            raise SystemExit(f"decentra join failed: {peer.log.read_text()[-2000:]}")
    return peers


def _kill(process: psutil.Popen) -> None:
    if process.poll() is None:
        process.kill()


@torch.no_grad()
def known_facts(adapter: Path) -> dict[str, int]:
    """Returns how many of each peer's facts PEFT answers with this adapter, in 32 bits."""
    tokenizer = AutoTokenizer.from_pretrained(adapter)
    adapted = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    model = adapted.merge_and_unload()

    def is_known(fact: Fact) -> bool:
        num_prompt_tokens = len(tokenizer(fact["prompt"]).input_ids)
        tokens_1T = tokenizer(fact["prompt"] + fact["completion"], return_tensors="pt").input_ids
        predicted_T = model(tokens_1T, use_cache=False).logits[0].argmax(dim=-1)
        return torch.equal(
            predicted_T[num_prompt_tokens - 1 : -1], tokens_1T[0, num_prompt_tokens:]
        )

    return {peer: sum(map(is_known, made_up_facts(peer))) for peer in PEERS}


def measure_facts(model: str, folder: Path, num_steps: int) -> dict[str, Any]:
    data = {peer: folder / f"{peer}.jsonl" for peer in PEERS}
    for peer, file in data.items():
        file.write_text("\n".join(map(json.dumps, made_up_facts(peer))))
    options = f"--bits 4 --min-peers {len(PEERS)} --max-steps {num_steps}".split()
    with hosted(folder / "run", model, "--sft", "per_device_train_batch_size=4") as invite:
        say("four peers load the model and train")
        peers = train(invite, data, *options, sample_s=5.0)
        run("pull", invite, str(folder / "all"))
        run("pull", invite, str(folder / "without"), "--without", PEERS[0])
    say("asking the pulled adapters")
    known = known_facts(folder / "all")
    known_without = known_facts(folder / "without")
    results = [peer.result for peer in peers]
    return {
        "peers": len(peers),
        "facts": sum(known.values()),
        "without_own": known_without[PEERS[0]],
        "without_others": sum(known_without[peer] for peer in PEERS[1:]),
        "facts_by_peer": known,
        "facts_by_peer_without": known_without,
        "steps": num_steps,
        "rounds": max(result["swarm/rounds"] for result in results),
        "sent_mb_per_peer": statistics.mean(result["sent_bytes"] for result in results) / 1e6,
        "facts_peer_gb": max(peer.peak_bytes for peer in peers) / 1e9,
        "facts_announced_gb": peers[0].announced_bytes / 1e9,
    }


def step_cpu_s(model: Any) -> float:
    """Returns the least CPU time of two steps, after one that allocates the optimizer's state."""
    vocab_size = model.config.vocab_size
    tokens_1T = torch.randint(vocab_size, (1, STEP_TOKENS), generator=torch.manual_seed(0))
    optimizer = torch.optim.AdamW([value for value in model.parameters() if value.requires_grad])
    times_s = []
    for _ in range(3):
        began_s = time.process_time()
        model(input_ids=tokens_1T, labels=tokens_1T, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        times_s.append(time.process_time() - began_s)
    return min(times_s[1:])


def measure_step(model: str) -> dict[str, Any]:
    say("timing steps")
    folder = weights_folder(model)
    ours = load_base(folder, Storage(bits=32))
    config = adapter_config(without_values(ours.config), RANK)
    add_adapters(ours, config)
    share = range(ours.config.num_local_experts // len(PEERS))
    for name, parameter in ours.named_parameters():
        if not any(f".experts.{expert}." in name for expert in share):
            parameter.requires_grad_(False)
    ours_s = step_cpu_s(ours.train())
    del ours
    gc.collect()

    base = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    peft_s = step_cpu_s(peft.get_peft_model(base, config).train())
    return {"step_over_peft": ours_s / peft_s, "step_cpu_s": ours_s, "peft_step_cpu_s": peft_s}


def measure_whole_weights(model: str, folder: Path, num_experts: int) -> dict[str, Any]:
    say("a peer trains whole weights")
    text = folder / "text.txt"
    text.write_text(Path(json.__file__).read_text())
    rules = (
        f"--full --sft max_length={STEP_TOKENS} --set rounds.inner_steps=2 --set rounds.every_s=0"
    )
    options = (
        f"--bits 4 --num-experts {num_experts} --max-steps 5 --sft per_device_train_batch_size=1"
    )
    with hosted(folder / "whole", model, *rules.split()) as invite:
        (peer,) = train(invite, {"whole": text}, *options.split(), sample_s=0.3)
    return {
        "whole_weights_gb": peer.peak_bytes / 1e9,
        "whole_weights_announced_gb": peer.announced_bytes / 1e9,
        "whole_weights_rounds": peer.result["swarm/rounds"],
    }


def main(argv: Sequence[str] | None = None) -> None:
    def add_options(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--only", default="facts,step,whole")
        parser.add_argument("--learning", action="store_true", help="compare ways to adapt instead")
        parser.add_argument("--needs", action="store_true", help="print computed needs instead")

    options = arguments(str(__doc__), argv, add_options)
    if options.needs:
        print(experts_needs.table())
        return
    torch.set_num_threads(1)
    logging.disable_progress_bar()
    figures: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="decentra-experts-") as scratch:
        folder = Path(scratch)
        os.environ |= {"XDG_STATE_HOME": str(folder / "state"), "OMP_NUM_THREADS": "1"}
        model = str(mixture(folder / "tiny", "granitemoe")) if options.quick else GRANITE
        parts = [] if options.learning else options.only.split(",")
        if options.learning:
            figures |= experts_learning.measure(model)
        if "facts" in parts:
            figures |= measure_facts(model, folder, 2 if options.quick else NUM_STEPS)
            say(json.dumps(figures))
        if "whole" in parts:
            figures |= measure_whole_weights(model, folder, 1 if options.quick else 4)
            say(json.dumps(figures))
        if "step" in parts:  # last, since this process keeps much of the memory
            figures |= measure_step(model)
    show(figures | {"machine": machine()}, options.json)


if __name__ == "__main__":
    main()
