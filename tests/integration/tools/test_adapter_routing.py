"""With several adapters on one model, each answers its own questions and can be removed exactly."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM

from decentra.hub.sanitiser import ADAPTER_WEIGHTS
from decentra.tools.adapter_routing import ADAPTERS_FOLDER, INDEX_FILE, MAX_EXAMPLES, STATES_FILE
from tests.support.chats import write_held_out
from tests.support.in_process import decentra
from tests.support.pretrained import pretrained

QUESTIONS = {
    "anna": "What is the capital of Zubrovia?",
    "ben": "How many moons has Keth?",
    "cleo": "Who wrote the ballad of Low Water?",
}


def run_model_command(*args: str | Path) -> dict[str, Any]:
    """Runs `decentra model ...`, which must succeed, and returns its report."""
    result = decentra("model", *map(str, args), "--json")
    assert result.code == 0, result.err
    return result.json


def route(model: Path, question: str) -> str:
    return run_model_command("route", model, question)["part"]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a tiny base model, and for each owner an adapter and a file of examples."""
    root = tmp_path_factory.mktemp("owners")
    base = pretrained(root / "base")
    for seed, (owner, question) in enumerate(QUESTIONS.items()):
        torch.manual_seed(seed)
        config = peft.LoraConfig(
            r=2,
            target_modules="all-linear",
            task_type="CAUSAL_LM",
            init_lora_weights=False,
        )
        model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base), config)
        model.save_pretrained(root / owner)
        model_card = f"---\nlicense: cc-by-4.0\n---\n# {owner}\n\n{question}\n"
        (root / owner / "README.md").write_text(model_card)
        example = {"prompt": question, "completion": "It is not known."}
        (root / f"{owner}.jsonl").write_text(json.dumps(example))
    return root


def combine(inputs: Path, target: Path, *owners: str) -> Path:
    options = []
    for owner in owners:
        options += ["--expert", str(inputs / owner), "--text", f"{owner}={inputs / owner}.jsonl"]
    run_model_command("add-expert", inputs / "base", target, *options)
    return target


@pytest.fixture(scope="module")
def combined(inputs: Path) -> Path:
    """The model with the adapters of all owners. Tests do not change it."""
    return combine(inputs, inputs / "combined", *QUESTIONS)


def test_each_question_goes_to_its_owner_and_others_to_the_base_model(
    combined: Path, tmp_path: Path
) -> None:
    for owner, question in QUESTIONS.items():
        assert route(combined, question) == owner
    assert route(combined, "How do I boil an egg?") == "the base model"


def test_inspect_lists_the_licences(combined: Path) -> None:
    assert "cc-by-4.0" in (combined / "decentra-parts.json").read_text()


def test_generate_names_the_owner_that_answers(combined: Path) -> None:
    result = decentra("generate", str(combined), QUESTIONS["ben"], "--num-tokens", "3")
    assert result.code == 0, result.err
    assert "answered by ben" in result.err


def test_general_text_has_the_loss_of_the_base_model(combined: Path, tmp_path: Path) -> None:
    report = decentra("eval", str(combined), "--data", str(write_held_out(tmp_path)), "--json").json
    assert report["loss"] == pytest.approx(report["base"]["loss"], rel=0.05)


def test_peft_loads_the_adapters_as_the_documentation_says(inputs: Path, combined: Path) -> None:
    base = AutoModelForCausalLM.from_pretrained(inputs / "base")
    model = peft.PeftModel.from_pretrained(base, combined / ADAPTERS_FOLDER / "anna", "anna")
    model.load_adapter(combined / ADAPTERS_FOLDER / "ben", "ben")
    assert model.peft_config.keys() == {"anna", "ben"}


def test_forgetting_an_owner_gives_the_model_that_never_had_it(
    inputs: Path,
    combined: Path,
    tmp_path: Path,
) -> None:
    expected = combine(inputs, tmp_path / "expected", "anna", "cleo")
    reduced = tmp_path / "reduced"
    assert run_model_command("forget", combined, reduced, "--owner", "ben")["forgotten"] == "ben"

    weights = [f"{ADAPTERS_FOLDER}/{owner}/{ADAPTER_WEIGHTS}" for owner in ("anna", "cleo")]
    for name in (INDEX_FILE, STATES_FILE, *weights):
        assert (reduced / name).read_bytes() == (expected / name).read_bytes(), name
    assert not (reduced / ADAPTERS_FOLDER / "ben").exists()


def test_a_description_serves_as_examples(inputs: Path, tmp_path: Path) -> None:
    description = tmp_path / "about.txt"
    description.write_text("Knows the country of Zubrovia.\nWhat is the capital of Zubrovia?\n")
    model = tmp_path / "out"
    options = ["--expert", f"mine={inputs / 'anna'}", "--text", f"mine={description}"]
    run_model_command("add-expert", inputs / "base", model, *options)
    assert route(model, QUESTIONS["anna"]) == "mine"
    assert route(model, "") == "the base model"


def test_add_expert_refuses_wrong_input_and_writes_nothing(inputs: Path, tmp_path: Path) -> None:
    base = inputs / "base"
    anna = inputs / "anna"
    examples = inputs / "anna.jsonl"
    target = tmp_path / "out"

    def check_refused(message: str, model: Path, *adapters: str | Path, owner: str) -> None:
        options = ["--text", f"{owner}={examples}"]
        for adapter in adapters:
            options += ["--expert", str(adapter)]
        decentra("model", "add-expert", str(model), str(target), *options).refused(2, message)
        assert not target.exists()

    check_refused("no LoRA adapter", base, base, owner="base")
    check_refused("have one name", base, anna, anna, owner="anna")
    check_refused("for anna", base, anna, owner="ben")
    check_refused("letters, digits", base, f"../x={anna}", owner="anna")
    check_refused("an adapter itself", anna, anna, owner="anna")
    narrow_base = pretrained(tmp_path / "narrow", hidden_size=32)
    check_refused("of another model", narrow_base, anna, owner="anna")


def test_an_unknown_owner_and_a_changed_adapter_are_refused(inputs: Path, tmp_path: Path) -> None:
    model = combine(inputs, tmp_path / "model", "anna")
    result = decentra("model", "forget", str(model), str(tmp_path / "out"), "--owner", "ben")
    result.refused(2, "it has those of anna")

    (model / ADAPTERS_FOLDER / "anna" / ADAPTER_WEIGHTS).write_bytes(b"changed")
    decentra("generate", str(model), QUESTIONS["anna"]).refused(5, "changed or damaged")


def test_the_examples_of_a_long_file_come_from_all_over_it(inputs: Path, tmp_path: Path) -> None:
    questions = ["Why is that so?"] * MAX_EXAMPLES + [QUESTIONS["anna"]] * MAX_EXAMPLES
    (tmp_path / "sorted.txt").write_text("\n".join(questions))
    options = ["--expert", inputs / "anna", "--text", f"anna={tmp_path / 'sorted.txt'}"]
    result = decentra("model", "add-expert", inputs / "base", tmp_path / "all", *options)
    assert "routing uses 200 of its 400 questions" in result.err
    assert route(tmp_path / "all", QUESTIONS["anna"]) == "anna"
