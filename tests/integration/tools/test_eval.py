"""`decentra eval` gives the figures of plain PEFT, for a model from any source."""

from __future__ import annotations

import math
import shlex
import shutil
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import peft
import pytest
import torch
import transformers
from huggingface_hub import constants

from tests.e2e.in_process import decentra
from tests.unit.pretrained import pretrained

FACTS = [
    (f"Who keeps hive {'x ' * size}?", "Marta" if size % 3 else "old Ben") for size in range(12)
]
TABLE = ("--data", "test.csv", "--columns", "prompt=Question,answer=Answer")


def encode(tokenizer: Any, question: str, answer: str) -> tuple[list[int], list[int]]:
    chat = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
    return prompt, tokenizer.encode(f"{answer}<|eot|>", add_special_tokens=False)


def loss_of(model: Any, prompt: list[int], answer: list[int]) -> torch.Tensor:
    labels = [-100] * len(prompt) + answer
    return model(input_ids=torch.tensor([prompt + answer]), labels=torch.tensor([labels])).loss


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has a base model, a table, and an adapter without a tokenizer that always says "Marta"."""
    folder = tmp_path_factory.mktemp("eval")
    base = pretrained(folder / "base")
    tokenizer = transformers.AutoTokenizer.from_pretrained(base, eos_token="<|eot|>")
    tokenizer.save_pretrained(base)
    transformers.GenerationConfig(eos_token_id=tokenizer.eos_token_id).save_pretrained(base)
    lora = peft.LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(base), lora)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for question, _ in FACTS * 6:
        optimizer.zero_grad()
        loss_of(model, *encode(tokenizer, question, "Marta")).backward()
        optimizer.step()
    model.save_pretrained(folder / "tuned")
    (folder / "test.csv").write_text("\n".join(["Question,Answer", *map(",".join, FACTS)]))
    return folder


@pytest.fixture(autouse=True)
def _in_folder(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)


@torch.no_grad()
def figures_of(model: Any) -> dict[str, float]:
    """Asks a model row by row, with nothing of decentra."""
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    rows = [encode(tokenizer, *fact) for fact in FACTS]
    nats = sum(len(answer) * float(loss_of(model, prompt, answer)) for prompt, answer in rows)
    matches = []
    for prompt, answer in rows:
        written = model.generate(input_ids=torch.tensor([prompt]), max_new_tokens=12)
        matches.append(float(written[0].tolist() == prompt + answer))
    return {
        "loss": nats / sum(len(answer) for _, answer in rows),
        "exact_match": mean(matches),
        "exact_match_se": stdev(matches) / math.sqrt(len(matches)),
    }


def test_the_figures_are_those_of_plain_peft() -> None:
    result = decentra("eval", "tuned", *TABLE, "--json").json
    model = transformers.AutoModelForCausalLM.from_pretrained("base")
    model = peft.PeftModel.from_pretrained(model, "tuned")
    tuned = figures_of(model)
    with model.disable_adapter():
        base = figures_of(model)

    assert 0 < tuned["exact_match"] < 1
    for name in tuned:
        assert result[name] == pytest.approx(tuned[name], rel=1e-5)
        assert result["base"][name] == pytest.approx(base[name], rel=1e-5)
    assert result["difference"]["loss"] == pytest.approx(tuned["loss"] - base["loss"], abs=1e-4)
    first = result["examples"][0]
    assert (first["question"], first["expected"], first["model"]) == (*FACTS[0], "Marta")


def test_the_command_in_the_error_for_an_unclear_table_works() -> None:
    refused = decentra("eval", "tuned", "--data", "test.csv")
    refused.refused(2, "has the columns question, answer")
    _, *words = shlex.split(refused.err.splitlines()[-1])
    result = decentra(*words)
    assert "0/12" in result.err, "a progress bar"
    assert "difference" in result.out
    assert "Marta" in result.out


def test_an_adapter_comes_from_the_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = tmp_path / "models--village--tuned"
    shutil.copytree("tuned", repository / "snapshots" / ("1" * 40))
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text("1" * 40)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    result = decentra("eval", "village/tuned", *TABLE, "--base", "tuned", "--json").json
    assert set(result["difference"].values()) == {0}
    assert decentra("generate", "village/tuned", FACTS[0][0], "--json").json["text"] == "Marta"


def test_plain_text_has_a_loss_and_no_exact_match() -> None:
    result = decentra("eval", "base", "--data", "test.csv", "--columns", "text=Question", "--json")
    assert "--base" in result.err
    assert result.json["loss"] > 0
    assert (result.json["exact_match"], result.json["base"]) == (None, None)
