"""Tests peers of several ranks, with real processes and gloo on the CPU."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from decentra.runs.run_dir import RunDir
from tests.support.chats import chat, write_jsonl
from tests.support.command_line import repeat_option
from tests.support.mixtures import save_mixture
from tests.support.pretrained import pretrained
from tests.support.processes import Command, LocalCluster
from tests.support.ranks import TORCHRUN, have_equal_weights, train_beside_plain_peer

pytestmark = pytest.mark.timeout(900)

DEADLINE_S = 400.0  # several processes import transformers at once


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path) as cluster:
        yield cluster


@pytest.mark.slow
def test_a_sharded_model_gives_and_takes_the_values_of_a_whole_one(cluster: LocalCluster) -> None:
    script = Path(__file__).parent / "sharded_transfers.py"
    job = cluster.script(script, "ranks", str(cluster.root / "store"))
    job.env["PYTHONPATH"] = os.pathsep.join(sys.path)  # it imports from `tests`
    job.start().wait_for_success(DEADLINE_S)


@pytest.mark.slow
def test_compiled_steps_of_several_ranks_have_the_gradients_of_one(cluster: LocalCluster) -> None:
    script = Path(__file__).parent / "parallel_steps.py"
    job = cluster.script(script, "ranks", str(cluster.root / "store"))
    job.env["PYTHONPATH"] = os.pathsep.join(sys.path)
    job.start().wait_for_success(DEADLINE_S)


@pytest.mark.trial
def test_a_loop_with_fsdp2_and_a_plain_one_end_with_equal_weights(tmp_path: Path) -> None:
    results = train_beside_plain_peer(tmp_path, "fsdp", num_steps=40)
    assert have_equal_weights(results)
    for result in results:
        assert result["loss"] < 0.8 * result["initial_loss"]
        assert result["num_evaluations"] > 0


def ranks_of(job: Command) -> dict[int, psutil.Process]:
    children = psutil.Process(job.process.pid).children()
    return {int(child.environ()["RANK"]): child for child in children}


def wait_for_training(cluster: LocalCluster, host: Command, job: Command, num_starts: int) -> None:
    """Waits until the job has printed its first step so many times, and for two more rounds."""

    def has_begun() -> bool:
        assert job.is_running, job.tail()
        return job.err.count("step 1: loss") >= num_starts

    cluster.wait_for("the job's first step", has_begun, DEADLINE_S)
    cluster.wait_for_rounds(host, 2, DEADLINE_S)


@pytest.mark.trial
def test_join_starts_ranks_whose_share_grows(cluster: LocalCluster) -> None:
    """The plain peer leaves early, so the ranks adopt its experts while they train."""
    run = cluster.init("stop.peers=2")
    host = cluster.host(run).start()
    invite = cluster.invite_of(host)
    options = ("--ranks", "2", "--max-restarts", "0")
    job = cluster.peer("join", invite, "job", *options).start()
    plain = cluster.peer("join", invite, "plain", "--max-steps", "15").start()
    wait_for_training(cluster, host, job, num_starts=1)
    assert sorted(ranks_of(job)) == [0, 1]
    assert all(invite not in rank.cmdline() for rank in ranks_of(job).values())
    assert len(plain.wait_for_success(DEADLINE_S)["experts"]) == 2

    def has_adopted() -> bool:
        assert job.is_running, job.tail()
        return len(cluster.peers_by_name(invite)["job"]["experts"]) == 4

    cluster.wait_for("the job to adopt all experts", has_adopted, DEADLINE_S, poll_s=1.0)
    cluster.wait_for_rounds(host, 4, DEADLINE_S)
    job.signal(signal.SIGINT)
    result = job.wait_for_success(DEADLINE_S)
    assert result["reason"] == "Ctrl-C"
    assert result["losses"][-1] < result["losses"][0]
    assert len(job.out.splitlines()) == 1, "only rank 0 prints"
    assert "Traceback" not in job.err
    host.interrupt()
    cluster.assert_nothing_left()


@pytest.mark.trial
@pytest.mark.parametrize(("launcher", "victim"), [("join", 0), ("torchrun", 1)])
def test_a_peer_whose_rank_dies_comes_back(
    launcher: str, victim: int, cluster: LocalCluster
) -> None:
    run = cluster.init()
    host = cluster.host(run).start()
    invite = cluster.invite_of(host)
    job = cluster.peer("join", invite, "job", "--ranks", "2")
    if launcher == "torchrun":
        job.launcher = (*TORCHRUN, "--max-restarts", "1")
    wait_for_training(cluster, host, job.start(), num_starts=1)
    job.num_kills += 1
    ranks_of(job)[victim].kill()

    wait_for_training(cluster, host, job, num_starts=2)
    assert set(cluster.peers_by_name(invite)) == {"host", "job"}
    cluster.run("stop", run.root)
    result = job.wait_for_success(DEADLINE_S)
    assert result["weights"] == cluster.run("pull", invite, cluster.root / "model")["weights"]
    host.interrupt()
    cluster.assert_nothing_left()


# Python runs a module `sitecustomize` at its start, also in the ranks that a launcher starts.
SMALL_SECOND_DEVICE = """
import os

if os.environ.get("RANK") != "0":
    import torch

    def limit_memory(module, inputs):
        if isinstance(module, torch.nn.Embedding) and module.training and len(inputs[0]) > 2:
            raise torch.OutOfMemoryError("CUDA out of memory")

    torch.nn.modules.module.register_module_forward_pre_hook(limit_memory)
"""


@pytest.mark.trial
@pytest.mark.parametrize("num_ranks", ["1", "2"])
def test_ranks_that_run_out_of_memory_go_on_with_smaller_micro_batches(
    num_ranks: str,
    cluster: LocalCluster,
) -> None:
    invite = cluster.invite_of(cluster.host(cluster.init()).start())
    site = cluster.root / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(SMALL_SECOND_DEVICE)
    options = ("--ranks", num_ranks, "--max-restarts", "0", "--max-steps", "10")
    job = cluster.peer("join", invite, "job", *options)
    job.env["PYTHONPATH"] = os.pathsep.join([str(site), *sys.path])
    job.launcher = (sys.executable,)  # a forked process would not run that module

    result = job.start().wait_for_success(DEADLINE_S)
    assert "restarting with a device plan" in job.err
    assert "micro-batches of 2" in job.err
    assert result["held_out_loss"] < result["initial_held_out_loss"]


@pytest.mark.trial
def test_a_peer_that_is_killed_for_memory_says_so(cluster: LocalCluster) -> None:
    """The kernel's counter is a stand-in, in a mount namespace of the peer's own."""
    if subprocess.run("unshare -rm true", shell=True, capture_output=True).returncode:
        pytest.skip("no mount namespace")
    counters = cluster.root / "vmstat"
    counters.write_text("oom_kill 3\n")
    host = cluster.host(cluster.init()).start()
    peer = cluster.peer("join", cluster.invite_of(host), "peer")
    mount = 'mount --bind "$0" /proc/vmstat && exec "$@"'
    peer.launcher = ("unshare", "-rm", "sh", "-c", mount, str(counters), sys.executable)
    wait_for_training(cluster, host, peer.start(), num_starts=1)

    counters.write_text("oom_kill 4\n")
    peer.kill()
    cluster.wait_for("the sidecar's notice", lambda: "was probably killed" in peer.err)


def host_finetuning(cluster: LocalCluster, model: str, *options: str) -> tuple[Command, str]:
    """Returns the host of a run, and a file with enough rows to hold some out."""
    folder = cluster.root / "base"
    base = pretrained(folder) if model == "dense" else save_mixture(folder, "qwen3_moe")
    run = RunDir(cluster.root / "run")
    settings = repeat_option("--set", ["stop.peers=1"])
    settings += ["--epochs", "0.6", "--rounds", "6"]  # round 2 is validated, within 12 steps
    cluster.run("init", run.root, "--model", base, *settings, *options)
    chats = [chat(f"dog {number}?", "lazy") for number in range(120)]
    return cluster.host(run).start(), str(write_jsonl(cluster.root / "chats.jsonl", chats))


FINETUNING = ("--max-steps", "12", "--sft", "learning_rate=0.01", "--sft", "warmup_steps=1")
# The model does not load at first. Later its steps fail, unless it is quantised.
ONLY_4_BITS_FIT = """
import os

import torch

def limit_loading(module, name, parameter):
    if not parameter.is_meta and "DECENTRA_FALLBACK" not in os.environ:
        raise torch.OutOfMemoryError("CUDA out of memory")

def limit_steps(module, inputs):
    if type(getattr(module, "base_layer", None)) is torch.nn.Linear and module.training:
        raise torch.OutOfMemoryError("CUDA out of memory")

torch.nn.modules.module.register_module_parameter_registration_hook(limit_loading)
torch.nn.modules.module.register_module_forward_pre_hook(limit_steps)
"""


@pytest.mark.trial
@pytest.mark.parametrize("has_4_bits", [False, True])
def test_a_peer_that_runs_out_of_memory_restarts_but_keeps_its_bits(
    cluster: LocalCluster, has_4_bits: bool
) -> None:
    options = ["--sft", "per_device_train_batch_size=2", *(["--bits", "4"] if has_4_bits else [])]
    host, data = host_finetuning(cluster, "dense", *options)
    site = cluster.root / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(ONLY_4_BITS_FIT)
    peer = cluster.peer("join", cluster.invite_of(host), "peer", "--data", data, *FINETUNING)
    peer.env["PYTHONPATH"] = os.pathsep.join([str(site), *sys.path])
    peer.launcher = (sys.executable,)

    if has_4_bits:
        result = peer.start().wait_for_success(DEADLINE_S)
        assert result["held_out_loss"] < result["initial_held_out_loss"]
    else:
        assert peer.start().exit_code(DEADLINE_S) != 0
        assert "create the run with --bits 4" in peer.err
    assert peer.err.count("restarting with a device plan") == 1


@pytest.mark.trial
@pytest.mark.parametrize(
    ("model", "init_options"),
    [("mixture", ("--peers", "2")), ("mixture", ("--peers", "2", "--full"))],
)
def test_ranks_fine_tune_as_one_peer(
    model: str, init_options: tuple[str, ...], cluster: LocalCluster
) -> None:
    host, data = host_finetuning(cluster, model, *init_options)
    invite = cluster.invite_of(host)
    options = ("--ranks", "2", "--max-restarts", "0", "--data", data)
    job = cluster.peer("join", invite, "job", *options, *FINETUNING).start()
    result = job.wait_for_success(DEADLINE_S)
    assert result["held_out_loss"] < result["initial_held_out_loss"]
    assert result["weights"] == cluster.run("pull", invite, cluster.root / "model")["weights"]


@pytest.mark.trial
@pytest.mark.parametrize(("model", "init_options"), [("dense", ()), ("mixture", ("--peers", "2"))])
def test_ranks_fine_tune_with_the_settings_of_a_full_gpu(
    model: str, init_options: tuple[str, ...], cluster: LocalCluster
) -> None:
    """Those are frozen weights in 16 bits, autocast, checkpointing and accumulation."""
    host, data = host_finetuning(cluster, model, *init_options)
    options = ("--ranks", "2", "--max-restarts", "0", "--data", data)
    in_16_bits = ("--bits", "16", "--sft", "bf16=true")
    job = cluster.peer("join", cluster.invite_of(host), "job", *options, *in_16_bits, *FINETUNING)
    job.env["DECENTRA_FALLBACK"] = "2"  # below the batch of a rank
    result = job.start().wait_for_success(DEADLINE_S)
    assert "activation checkpointing" in job.err
    assert result["held_out_loss"] < result["initial_held_out_loss"]


def two_nodes(cluster: LocalCluster, invite: str, data_files: list[str]) -> list[Command]:
    """Returns a torchrun for each node. They have disks of their own, and are not started."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    nodes = []
    for number, data in enumerate(data_files):
        node = cluster.peer("join", invite, f"node{number}", "--data", data, *FINETUNING)
        torchrun = f"-m torch.distributed.run --nnodes 2 --node-rank {number} --master-port {port}"
        node.launcher = (sys.executable, *torchrun.split())
        node.env["XDG_CACHE_HOME"] = str(cluster.root / f"cache{number}")
        node.env["XDG_STATE_HOME"] = str(cluster.root / f"state{number}")
        nodes.append(node)
    return nodes


@pytest.mark.trial
def test_nodes_with_different_rows_are_refused(cluster: LocalCluster) -> None:
    host, data = host_finetuning(cluster, "dense")
    few_rows = write_jsonl(cluster.root / "few.jsonl", [chat("dog?", "lazy")] * 20)
    nodes = two_nodes(cluster, cluster.invite_of(host), [data, str(few_rows)])
    for node in nodes:
        node.start()
    for node in nodes:
        assert node.exit_code(DEADLINE_S) != 0
        assert "expected the same rows on all ranks" in node.err


@pytest.mark.trial
def test_two_nodes_with_disks_of_their_own_are_one_peer(cluster: LocalCluster) -> None:
    host, data = host_finetuning(cluster, "dense")
    nodes = two_nodes(cluster, cluster.invite_of(host), [data, data])
    nodes[1].env["DECENTRA_FALLBACK"] = "2"  # both have to take as many micro-batches
    for node in nodes:
        node.start()

    result = nodes[0].wait_for_success(DEADLINE_S)
    nodes[1].wait_for_success(DEADLINE_S)
    assert result["held_out_loss"] < result["initial_held_out_loss"]
    assert "the model is replicated on 2 ranks" in nodes[0].err
    assert "micro-batches of 1" in nodes[0].err
    assert not nodes[1].out
    assert not (cluster.root / "node1").exists(), "only rank 0 has a state directory"
