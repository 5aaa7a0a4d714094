"""The commands with which friends fine-tune a pretrained model, on a model whose chat template is
its own.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import transformers
from datasets import Dataset
from processes import Lab, ctrl_c, lab
from trl import SFTConfig, SFTTrainer

from tests.unit.pretrained import pretrained

CHATS = {"anna": ("a dog?", "lazy"), "ben": ("a fox?", "quick and brown")}
WHERE = (
    "--address",
    "127.0.0.1",
    "--listen",
    "127.0.0.1",
    "--bootstrap-port",
    "0",
    "--service-port",
    "0",
)


def chats(folder: Path, question: str, answer: str) -> Path:
    rows = {
        "messages": [
            {"role": "user", "content": question},
            {"role": "assistant", "content": answer},
        ]
    }
    folder.mkdir()
    (folder / "chats.jsonl").write_text(json.dumps(rows))
    return folder


def begun(world: Lab, *options: str) -> str:
    """A run of a tiny model; returns its invite."""
    model = pretrained(world.root / "my model")
    settings = ("--set", "rounds.every_s=0", "--set", "rounds.inner_steps=5", *options)
    assert (
        world.run("init", str(world.root / "run"), "--model", str(model), *settings, "--json")[0]
        == 0
    )
    return world.invite_of(
        world.command(
            "host", "host", str(world.root / "run"), *WHERE, "--json", "--log-json"
        ).start()
    )


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_friends_teach_one_model_what_each_knows(tmp_path: Path) -> None:
    """It answers in its own template, and ends an answer with its own end mark."""
    with lab(tmp_path) as world:
        invite = begun(
            world,
            "--full",
            "--sft",
            "learning_rate=4e-4",
            "--set",
            "stop.rounds=100",
            "--set",
            "outer.lr=1",
        )
        peers = [
            world.command(
                name,
                "join",
                invite,
                "--name",
                name,
                "--data",
                str(chats(tmp_path / name, *chat)),
                "--min-peers",
                "2",
                "--json",
            ).start()
            for name, chat in CHATS.items()
        ]
        assert [peer.exit_code(240) for peer in peers] == [0, 0], peers[0].tail()
        assert world.run("pull", invite, str(tmp_path / "tuned"), "--json")[0] == 0
        assert ctrl_c(world.commands[0])[0] == 0
        world.assert_nothing_left()
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "tuned")
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
    for question, answer in CHATS.values():
        asked = tokenizer.apply_chat_template(
            [{"role": "user", "content": question}],
            add_generation_prompt=True,
            return_tensors="pt",
            return_dict=True,
        )
        said = model.generate(**asked, max_new_tokens=40, do_sample=False)[
            0, asked["input_ids"].shape[1] :
        ]
        assert tokenizer.decode(said) == f"{answer}<|eot|>"


@pytest.mark.slow
@pytest.mark.timeout(200)
def test_a_peer_alone_learns_as_the_same_script_of_trl_does(tmp_path: Path) -> None:
    """Without decentra, to the digit, until the first exchange."""
    rows = [
        {
            "messages": [
                {"role": "user", "content": f"{n} and {n}?"},
                {"role": "assistant", "content": str(2 * n)},
            ]
        }
        for n in range(12)
    ]
    (tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    settings = {
        "seed": 7,
        "max_steps": 5,
        "logging_steps": 1,
        "per_device_train_batch_size": 2,
        "learning_rate": 0.001,
    }
    with lab(tmp_path) as world:
        invite = begun(world, "--full")
        given = [part for name, value in settings.items() for part in ("--sft", f"{name}={value}")]
        peer = world.command(
            "anna", "join", invite, "--data", str(tmp_path / "chats.jsonl"), *given, "--json"
        ).start()
        assert peer.exit_code(120) == 0, peer.tail()
        assert ctrl_c(world.commands[0])[0] == 0
    shared = {
        "lr_scheduler_type": "constant_with_warmup",
        "warmup_steps": 10,
        "report_to": "none",
        "save_strategy": "no",
        "bf16": False,
    }
    trainer = SFTTrainer(
        model=transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "my model"),
        args=SFTConfig(output_dir=str(tmp_path / "plain"), **shared, **settings),
        train_dataset=Dataset.from_list(rows),
        processing_class=transformers.AutoTokenizer.from_pretrained(tmp_path / "my model"),
    )
    trainer.train()
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    assert peer.last_json()["losses"] == [float(loss) for loss in losses]
    assert len(set(losses)) == 5
