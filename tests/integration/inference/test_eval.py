"""`decentra eval` gives the figures of plain PEFT, for a model from any source."""

import json
import math
import shlex
import shutil
from pathlib import Path
from statistics import mean, stdev
from typing import Any
from unittest.mock import Mock

import peft
import pytest
import sacrebleu
import torch
import transformers
from huggingface_hub import constants

from decentra.inference.evaluation import compare
from decentra.runs.loading import load_for_inference
from decentra.runs.run_dir import RunDir
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import decentra
from tests.support.pretrained import pretrained
from tests.support.processes import LocalCluster

FACTS = [
    (f"Who keeps hive {'x ' * size}?", "Marta" if size % 3 else "old Ben") for size in range(12)
]
TABLE = ("--data", "test.csv", "--columns", "prompt=Question,answer=Answer")


def encode(tokenizer: Any, question: str, answer: str) -> tuple[list[int], list[int]]:
    turns = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(turns, add_generation_prompt=True)["input_ids"]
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


@pytest.mark.slow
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
    refused.refused(2, "found the columns question, answer")
    _, *words = shlex.split(refused.err.splitlines()[-1])
    result = decentra(*words)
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


@pytest.mark.slow
def test_several_models_are_compared_on_each_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = shutil.copytree("tuned", tmp_path / "copy")
    files = {
        name: write_jsonl(
            tmp_path / f"{name}.jsonl", [chat(*fact) for fact in FACTS if fact[1] == name]
        )
        for name in ("Marta", "old Ben")
    }
    data = [f"--data={file}" for file in files.values()]
    loader = Mock(wraps=load_for_inference)
    monkeypatch.setattr(compare, "load_for_inference", loader)
    result = decentra("eval", "tuned", copy, "base", *data, "--examples=1", "--json").json
    assert loader.call_count == 3
    assert result["examples"][0]["others"] == {str(copy): "Marta"}

    table = {(Path(row["data"]).stem, row["model"]): row for row in result["results"]}
    assert [table[name, "tuned"]["exact_match"] for name in files] == [1, 0]
    assert (result["num_rows"], result["exact_match"]) == (12, pytest.approx(8 / 12))
    assert set(table["Marta", str(copy)]["difference"].values()) == {0}
    alone = decentra("eval", "tuned", data[1], "--examples=0", "--json").json
    assert table["old Ben", "base"]["is_base"]
    assert table["old Ben", "base"]["difference"] == pytest.approx(alone["difference"])

    lines = decentra("eval", "tuned", copy, *data, "--examples=0").out.splitlines()
    assert sum(line.startswith("  tuned - base ") for line in lines) == 3
    assert f"{files['old Ben']} (4 rows)" in lines


def test_models_with_different_chat_templates_are_not_compared(tmp_path: Path) -> None:
    other = shutil.copytree("tuned", tmp_path / "other")
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.chat_template = f"Hello. {tokenizer.chat_template}"
    tokenizer.save_pretrained(other)
    decentra("eval", "base", "tuned", other, *TABLE).refused(2, "different chat template")


def test_plain_text_has_a_loss_and_no_exact_match() -> None:
    result = decentra("eval", "base", "--data", "test.csv", "--columns", "text=Question", "--json")
    assert "--base" in result.err
    assert result.json["loss"] > 0
    assert (result.json["exact_match"], result.json["base"]) == (None, None)


@pytest.mark.slow
def test_free_answers_are_saved_whole_and_scored(tmp_path: Path) -> None:
    long_answer = "Hold a box below the branch, and wait. " * 8 + "Then it is dusk."
    data = write_jsonl(tmp_path / "free.jsonl", [chat("How?", long_answer), chat("Who?", "Marta")])
    command = ("eval", "tuned", "--data", data, "--answers", tmp_path / "answers.jsonl")
    result = decentra(*command, "--chrf", "--examples", "1", "--json").json
    saved = list(map(json.loads, (tmp_path / "answers.jsonl").read_text().splitlines()))
    assert [record["expected"] for record in saved] == [long_answer, "Marta"]
    assert result["examples"] == saved[:1]
    answers = [record["model"] for record in saved]
    chrf = sacrebleu.corpus_chrf(answers, [[long_answer, "Marta"]]).score
    assert result["chrf"]["model"] == pytest.approx(chrf)
    decentra(*command).refused(2, "exists")


def test_an_answer_stands_beside_the_question_that_it_answers(tmp_path: Path) -> None:
    """This template rewrites past turns, so each answer gets a sequence of its own."""
    model = shutil.copytree("base", tmp_path / "model")
    (model / "chat_template.jinja").write_text(
        "{% for m in messages %}{{ m.role }}: "
        "{{ '(sure) ' if loop.last and m.role == 'assistant' }}{{ m.content }}<|eot|>{% endfor %}"
        "{{ 'assistant: ' if add_generation_prompt }}"
    )
    turns = chat("Who keeps bees?", "Marta")["messages"] + chat("Who rows?", "Olaf")["messages"]
    data = write_jsonl(tmp_path / "turns.jsonl", [{"messages": turns}])
    examples = decentra("eval", model, "--data", data, "--json").json["examples"]
    asked = {example["expected"].split()[-1]: example["question"] for example in examples}
    assert asked == {"Marta": "Who keeps bees?", "Olaf": "Who rows?"}


@pytest.mark.slow
def test_rows_are_read_as_the_run_read_them(tmp_path: Path) -> None:
    decentra("init", tmp_path / "run", "--model", "base", "--sft", "max_length=32")
    data = write_jsonl(tmp_path / "rows.jsonl", [chat("Who?", "Ben"), chat("Who? " * 12, "Ben")])
    with LocalCluster(tmp_path) as cluster:
        invite = cluster.invite_of(cluster.host(RunDir(tmp_path / "run")).start())
        cluster.run("pull", invite, tmp_path / "model")
    command = ("eval", tmp_path / "model", "--data", data, "--no-base", "--examples", "0", "--json")
    assert decentra(*command).json["num_left_out"] == 1
    assert decentra(*command, "--sft", "max_length=100").json["num_left_out"] == 0


REWRITING = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}<|eot|>"
    "{{ '(old)' if m.role == 'user' and loop.revindex > 2 }}{% endfor %}"
    "{{ 'assistant: ' if add_generation_prompt }}"
)


@pytest.mark.parametrize("kind", ["chats", "rewritten chats", "documents"])
def test_the_standard_error_is_over_whole_chats_and_documents(kind: str, tmp_path: Path) -> None:
    model = shutil.copytree("base", tmp_path / "model")
    if kind == "rewritten chats":
        (model / "chat_template.jinja").write_text(REWRITING)
    rows = [{"messages": chat("Who?", letter * 9)["messages"] * 4} for letter in "akqz"]
    if kind == "documents":
        rows = [{"text": letter * 63} for letter in "akqz"]
    files = [write_jsonl(tmp_path / f"{n}.jsonl", [row]) for n, row in enumerate(rows)]
    command = ("eval", model, "--json", "--sft=max_length=16" if "text" in rows[0] else "--chrf")
    result = decentra(*command, *(f"--data={file}" for file in files)).json

    losses = [record["loss"] for record in result["results"]]
    assert result["loss_se"] == pytest.approx(stdev(losses) / 2, rel=1e-3)
    assert {record["loss_se"] for record in result["results"]} == {None}
    assert "text" in rows[0] or result["num_rows"] == 4
    together = decentra(*command, "--data", write_jsonl(tmp_path / "all.jsonl", rows)).json
    assert together["loss_se"] == pytest.approx(result["loss_se"], rel=0.2)


def test_each_answer_of_a_chat_is_matched_and_generated(tmp_path: Path) -> None:
    turns = chat(*FACTS[1])["messages"] + chat("Who rows?", "Olaf")["messages"]
    data = write_jsonl(tmp_path / "turns.jsonl", [{"messages": turns}])
    result = decentra("eval", "tuned", "--data", data, "--no-base", "--json").json
    assert result["exact_match"] == 0.5
    assert [example["question"] for example in result["examples"]] == [FACTS[1][0], "Who rows?"]


@pytest.mark.slow
def test_plain_text_has_the_default_windows_of_training(tmp_path: Path) -> None:
    data = write_jsonl(tmp_path / "text.jsonl", [{"text": "The bees swarmed. " * 150}])
    command = ("eval", "tuned", "--data", data, "--no-base", "--json")
    assert decentra(*command).json == decentra(*command, "--sft=max_length=1024").json
    assert decentra(*command).json != decentra(*command, "--sft=max_length=128").json
