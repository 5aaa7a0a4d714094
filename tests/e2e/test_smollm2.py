"""Tests with a real pretrained model, SmolLM2-135M.

With `--full-length`, two peers also fine-tune it, which takes a quarter of an hour on two cores.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from transformers import AutoConfig, AutoTokenizer

from decentra.data.domains import read_embedded_domain
from decentra.models.hf.files import hash_file
from decentra.monitoring.doctor.machine import free_memory_bytes
from decentra.runs.run_dir import RunDir
from decentra.tools.merge import merge
from decentra.tools.merge_methods import MergeConfig
from tests.e2e.processes import LocalCluster
from tests.smollm2 import ModelUnavailable, smollm2

pytestmark = pytest.mark.trial

DOMAINS = ("code", "prose")
HELD_OUT_BYTES = 16_384
NEEDED_GIB = 14  # for a host and two peers


@pytest.fixture(scope="module")
def published(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The model as its authors publish it."""
    try:
        return smollm2(tmp_path_factory.mktemp("smollm2") / "published")
    except ModelUnavailable as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="module")
def rewritten(published: Path) -> Path:
    """The model merged with itself, so that decentra has read and written every file."""
    folder = published.parent / "rewritten"
    merge([published, published], folder, MergeConfig(), None)
    return folder


def chat_prompt(folder: Path) -> str:
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    return str(AutoTokenizer.from_pretrained(folder).apply_chat_template(messages, tokenize=False))


def fine_tune(cluster: LocalCluster, base: Path) -> Path:
    """Trains three rounds with one peer for each domain, and returns the pulled model."""
    run = RunDir(cluster.root / "run")
    cluster.run("init", run.root, "--model", base, "--set", "stop.rounds=3")
    host = cluster.host(run).start()
    invite = cluster.invite_of(host)
    peers = []
    for domain in DOMAINS:
        text = cluster.root / f"{domain}.txt"
        text.write_bytes(read_embedded_domain(domain).train)
        peers.append(cluster.peer("join", invite, domain, "--data", str(text)).start())
    for peer in peers:
        peer.wait_for_success(3000)
    cluster.run("pull", invite, cluster.root / "tuned")
    host.interrupt()
    return cluster.root / "tuned"


def held_out_losses(cluster: LocalCluster, model: Path) -> dict[str, float]:
    """Returns the loss on each domain, in nats per token."""
    options = []
    for domain in DOMAINS:
        text = cluster.root / f"{domain}-held-out.txt"
        text.write_bytes(read_embedded_domain(domain).held_out[:HELD_OUT_BYTES])
        options += ["--text", f"{domain}={text}"]
    return cluster.run("model", "eval", model, *options)["loss_per_domain"]


@pytest.mark.timeout(400)
def test_reading_and_writing_a_model_changes_nothing(published: Path, rewritten: Path) -> None:
    published_config = AutoConfig.from_pretrained(published).to_diff_dict()
    assert AutoConfig.from_pretrained(rewritten).to_diff_dict() == published_config
    assert hash_file(rewritten / "model.safetensors") == hash_file(published / "model.safetensors")
    assert chat_prompt(rewritten) == chat_prompt(published)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_fine_tuning_with_the_defaults_does_not_raise_the_loss(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    free_gib = free_memory_bytes() >> 30
    if free_gib < NEEDED_GIB:
        pytest.skip(f"needs {NEEDED_GIB} GiB of free memory, and there are {free_gib}")
    base = request.getfixturevalue("rewritten")  # only now, because it may download the model
    with LocalCluster(tmp_path) as cluster:
        tuned = fine_tune(cluster, base)
        losses_before = held_out_losses(cluster, base)
        losses_after = held_out_losses(cluster, tuned)
        print(f"before: {losses_before}, after: {losses_after}")
        for domain in DOMAINS:
            assert losses_after[domain] <= losses_before[domain], domain
        cluster.assert_nothing_left()
