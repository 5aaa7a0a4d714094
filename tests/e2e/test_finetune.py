"""Fine-tunes a tiny pretrained model, which has its own chat template, with real processes."""

from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import SFTConfig, SFTTrainer

from decentra.runs.run_dir import RunDir
from decentra.train.rows.order import shuffled_rows
from tests.e2e.tuning import BASE_FOLDER, start_host
from tests.support.chats import chat, write_jsonl
from tests.support.command_line import repeat_option
from tests.support.processes import LocalCluster
from tests.support.without_host import fetch

pytestmark = pytest.mark.slow

CHATS = {"anna": ("a dog?", "lazy"), "ben": ("a fox?", "quick and brown")}


def greedy_answer(model: Any, tokenizer: Any, question: str) -> str:
    prompt = tokenizer.apply_chat_template(
        [{"role": "user", "content": question}],
        add_generation_prompt=True,
        return_tensors="pt",
        return_dict=True,
    )
    tokens_1T = model.generate(**prompt, max_new_tokens=40, do_sample=False)
    num_prompt_tokens = prompt["input_ids"].shape[1]
    return tokenizer.decode(tokens_1T[0, num_prompt_tokens:])


def losses_of_trl_alone(
    base: Path, rows: list[dict[str, Any]], settings: dict[str, Any]
) -> list[float]:
    """Trains without decentra, on the rows in their order, and returns each step's loss."""
    config = SFTConfig(
        output_dir=str(base.parent / "plain"),
        train_sampling_strategy="sequential",
        pad_to_multiple_of=None,
        report_to="none",
        save_strategy="no",
        bf16=False,
        **settings,
    )
    as_completions = []  # so that TRL counts only the answers
    for row in rows:
        as_completions.append({"prompt": row["messages"][:-1], "completion": row["messages"][-1:]})
    trainer = SFTTrainer(
        model=AutoModelForCausalLM.from_pretrained(base),
        args=config,
        train_dataset=Dataset.from_list(as_completions),
        processing_class=AutoTokenizer.from_pretrained(base),
    )
    trainer.train()
    return [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry]


@pytest.mark.timeout(300)
@pytest.mark.trial
def test_two_peers_teach_one_model_their_chats(tmp_path: Path) -> None:
    """The pulled model answers in its own template, and ends with its own EOS token."""
    with LocalCluster(tmp_path) as cluster:
        settings = repeat_option("--set", ["mode=async", "stop.rounds=100", "outer.lr=1"])
        settings += repeat_option("--set", ["rounds.min_interval_s=0", "rounds.inner_steps=5"])
        host = start_host(cluster, "--sft", "learning_rate=4e-4", "--peers", "2", *settings)
        invite = cluster.invite_of(host)
        peers = []
        for name, (question, answer) in CHATS.items():
            data_folder = tmp_path / name
            write_jsonl(data_folder / "chats.jsonl", [chat(question, answer)])
            options = ["--name", name, "--data", str(data_folder), "--json"]
            peers.append(cluster.command(name, "join", invite, *options).start())
        for peer in peers:
            peer.wait_for_success(240)
        cluster.run("pull", invite, tmp_path / "tuned")
        host.interrupt()
        cluster.assert_nothing_left()

    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "tuned")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
    for question, answer in CHATS.values():
        assert greedy_answer(model, tokenizer, question) == f"{answer}<|eot|>"


@pytest.mark.timeout(200)
@pytest.mark.filterwarnings("ignore:'pin_memory' argument is set")
def test_a_peer_has_the_losses_of_trl_until_its_first_round(tmp_path: Path) -> None:
    rows = [chat(f"{number} and {number}?", str(2 * number)) for number in range(12)]
    data = write_jsonl(tmp_path / "chats.jsonl", rows)
    settings = {
        "data_seed": 7,
        "lr_scheduler_type": "constant",
        "max_steps": 5,
        "logging_steps": 1,
        "per_device_train_batch_size": 2,
        "learning_rate": 0.001,
    }
    sft_options = repeat_option("--sft", [f"{key}={value}" for key, value in settings.items()])
    with LocalCluster(tmp_path) as cluster:
        host = start_host(cluster, "--mode", "async", "--rounds", "10")
        invite = cluster.invite_of(host)
        peer = cluster.command("anna", "join", invite, "--data", str(data), *sft_options, "--json")
        result = peer.start().wait_for_success(120)
        host.interrupt()

    prepared = fetch(RunDir(tmp_path / "run")).prepare_rows([data], {}).train
    stream = shuffled_rows(prepared.add_column("number", range(len(rows))), seed=7, first_row=0)
    ordered = [rows[row["number"]] for row in islice(stream, len(rows))]
    expected_losses = losses_of_trl_alone(tmp_path / BASE_FOLDER, ordered, settings)
    # Without Triton, the peer sums the same terms in another order.
    assert result["losses"] == pytest.approx(expected_losses, rel=1e-5)
    assert len(set(expected_losses)) == 5


@pytest.mark.timeout(400)
@pytest.mark.trial
def test_generate_gives_a_learnt_completion_even_from_a_peers_folder(tmp_path: Path) -> None:
    data = write_jsonl(tmp_path / "facts.jsonl", [{"prompt": "a dog?", "completion": " lazy"}])
    with LocalCluster(tmp_path) as cluster:
        host = start_host(cluster, "--peers", "1", "--sft", "learning_rate=3e-3")
        peer = cluster.peer("join", cluster.invite_of(host), "anna", "--data", str(data))
        saved = Path(peer.start().wait_for_success(240)["model"])
        host.interrupt()
        pull = cluster.command(
            "anna", "pull", str(saved.parent), str(tmp_path / "pulled"), "--json"
        )
        pull.start().wait_for_success(120)
        assert cluster.run("generate", tmp_path / "pulled", "a dog?")["text"] == " lazy"
    assert "{{ .Prompt }}" in (tmp_path / "pulled" / "Modelfile").read_text()
