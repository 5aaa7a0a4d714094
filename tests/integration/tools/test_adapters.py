"""Adapters of several owners on one model: each answers what it is asked, and one goes without a
trace.
"""

from __future__ import annotations

import json
from pathlib import Path

import peft
import pytest
import torch
from cli_world import decentra

from decentra.tools.adapter_routing import CARD, GATE, PARTS
from tests.unit.pretrained import pretrained

ASKED = {
    "anna": "What is the capital of Zubrovia?",
    "ben": "How many moons has Keth?",
    "cleo": "Who wrote the ballad of Low Water?",
}


def ran(*args: str) -> dict[str, object]:
    said = decentra(*args, "--json")
    assert said.code == 0, said.err
    return said.json


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A tiny base model, and three adapters that were trained elsewhere."""
    root = tmp_path_factory.mktemp("owners")
    base = pretrained(root / "base")
    for number, (name, question) in enumerate(ASKED.items()):
        torch.manual_seed(number)
        from transformers import AutoModelForCausalLM

        config = peft.LoraConfig(
            r=2, target_modules="all-linear", task_type="CAUSAL_LM", init_lora_weights=False
        )
        peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base), config).save_pretrained(
            root / name
        )
        (root / name / "README.md").write_text(
            f"---\nlicense: cc-by-4.0\n---\n# {name}\n\n{question}\n"
        )
        (root / f"{name}.jsonl").write_text(
            json.dumps({"prompt": question, "completion": "It is not known."})
        )
    return root


def made(world: Path, target: Path, *names: str) -> Path:
    experts = [
        word
        for name in names
        for word in ("--expert", str(world / name), "--text", f"{name}={world / name}.jsonl")
    ]
    ran("model", "add-expert", str(world / "base"), str(target), *experts)
    return target


def test_each_question_goes_to_its_owner_and_others_to_the_base(
    world: Path, tmp_path: Path
) -> None:
    whole = made(world, tmp_path / "whole", *ASKED)
    for name, question in ASKED.items():
        assert ran("model", "route", str(whole), question)["part"] == name
    assert ran("model", "route", str(whole), "How do I boil an egg?")["part"] == "the base model"
    assert ran("model", "inspect", str(whole))["parts"] == dict.fromkeys(ASKED, "cc-by-4.0")
    said = decentra("generate", str(whole), ASKED["ben"], "--num-tokens", "3")
    assert (said.code, "answered by ben" in said.err) == (0, True)
    found = ran("model", "eval", str(whole), "--text", "prose")
    assert found["loss"] == pytest.approx(found["loss_of_base"], rel=0.05)
    from transformers import AutoModelForCausalLM

    model = peft.PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(world / "base"), whole / PARTS / "anna", "anna"
    )
    model.load_adapter(whole / PARTS / "ben", "ben")  # as the docs say


def test_an_owner_goes_without_a_trace(world: Path, tmp_path: Path) -> None:
    whole, never = (
        made(world, tmp_path / "whole", *ASKED),
        made(world, tmp_path / "never", "anna", "cleo"),
    )
    assert (
        ran("model", "forget", str(whole), str(tmp_path / "left"), "--owner", "ben")["forgotten"]
        == "ben"
    )
    for file in (
        CARD,
        GATE,
        *(f"{PARTS}/{name}/adapter_model.safetensors" for name in ("anna", "cleo")),
    ):
        assert (tmp_path / "left" / file).read_bytes() == (never / file).read_bytes(), (
            "the very bytes of the model that never had it"
        )
    assert not (tmp_path / "left" / PARTS / "ben").exists()


def test_a_description_is_enough(world: Path, tmp_path: Path) -> None:
    (tmp_path / "about.txt").write_text(
        "Knows the country of Zubrovia.\nWhat is the capital of Zubrovia?\n"
    )
    ran(
        "model",
        "add-expert",
        str(world / "base"),
        str(tmp_path / "out"),
        "--expert",
        f"mine={world / 'anna'}",
        "--text",
        f"mine={tmp_path / 'about.txt'}",
    )
    assert ran("model", "route", str(tmp_path / "out"), ASKED["anna"])["part"] == "mine"
    assert ran("model", "route", str(tmp_path / "out"), "")["part"] == "the base model"


def test_refusals(world: Path, tmp_path: Path) -> None:
    base, out, anna = str(world / "base"), str(tmp_path / "out"), str(world / "anna")
    asked = "--text", f"anna={world / 'anna.jsonl'}"
    for args, word in (
        (
            (base, out, "--expert", base, "--text", f"base={world / 'anna.jsonl'}"),
            "no LoRA adapter",
        ),
        ((base, out, "--expert", anna, "--expert", anna, *asked), "have one name"),
        ((base, out, "--expert", anna, "--text", f"ben={world / 'ben.jsonl'}"), "for anna"),
        ((base, out, "--expert", f"../x={anna}", *asked), "letters, digits"),
        ((anna, out, "--expert", anna, *asked), "an adapter itself"),
        (
            (str(pretrained(tmp_path / "wide", hidden_size=32)), out, "--expert", anna, *asked),
            "of another model",
        ),
    ):
        decentra("model", "add-expert", *args).refused(2, word)
        assert not Path(out).exists()
    whole = made(world, tmp_path / "whole", "anna")
    decentra("model", "forget", str(whole), out, "--owner", "ben").refused(
        2, "it has those of anna"
    )
    (whole / PARTS / "anna" / "adapter_model.safetensors").write_bytes(b"changed")
    decentra("generate", str(whole), ASKED["anna"]).refused(5, "changed or damaged")
