"""`decentra model merge` is exact for adapters, and loses nothing that came with its sources."""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from decentra.hub.files import read_json
from decentra.models.hf.card import read_licence
from decentra.models.hf.row_arguments import write_row_arguments
from decentra.modular.regmean import merge_layer, regmean
from decentra.modular.sources import open_checkpoints, open_sources
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import decentra
from tests.support.mixtures import save_mixture
from tests.support.owners import run_command, save_adapter, weights_of
from tests.support.pretrained import TEMPLATE, pretrained

EXPERTS = ["experts.down_proj", "experts.gate_up_proj"]
ADAPTERS = {
    "llama": [{"r": 4, "use_rslora": True}, {"target_modules": ["v_proj"], "lora_alpha": 3}],
    "gpt2": [{"fan_in_fan_out": True}, {"fan_in_fan_out": True, "rank_pattern": {"c_fc": 3}}],
    "mixture": [
        {"target_modules": ["q_proj"], "target_parameters": EXPERTS},
        {"target_modules": [], "target_parameters": EXPERTS[:1], "r": 3},
    ],
}


def make_owners(root: Path, family: str = "llama") -> tuple[Path, Path, Path]:
    base = save_mixture(root / "base") if family == "mixture" else pretrained(root / "base", family)
    anna = save_adapter(root / "anna", base, **ADAPTERS[family][0])
    return base, anna, save_adapter(root / "ben", base, **ADAPTERS[family][1])


@pytest.mark.slow_variants
@pytest.mark.parametrize("family", ADAPTERS)
def test_linear_methods_are_exact_for_any_ranks_and_targets(tmp_path: Path, family: str) -> None:
    _, anna, ben = make_owners(tmp_path, family)
    expected = 0.75 * weights_of(anna) + 0.25 * weights_of(ben)
    for name, options in {"adapter": [], "whole": ["--whole"]}.items():
        report = run_command(
            "model", "merge", tmp_path / name, anna, ben, "--weights=3,1", *options
        )
        assert report["is_adapter"] == (name == "adapter")
        torch.testing.assert_close(weights_of(tmp_path / name), expected)


@pytest.mark.slow
def test_an_adapter_counts_like_its_whole_model(tmp_path: Path) -> None:
    _, anna, ben = make_owners(tmp_path)
    run_command("model", "merge", tmp_path / "whole", anna, "--whole")
    for name, first in {"one": anna, "two": tmp_path / "whole"}.items():
        run_command("model", "merge", tmp_path / name, first, ben, "--method=ties")
    run_command("model", "slice", anna, tmp_path / "slice", "--layers=2")
    torch.testing.assert_close(weights_of(tmp_path / "one"), weights_of(tmp_path / "two"))
    torch.testing.assert_close(weights_of(tmp_path / "slice"), weights_of(anna))


@pytest.mark.slow_variants
@pytest.mark.parametrize("family", ["llama", "gpt2"])
def test_regmean_sees_the_activations_of_each_owners_model(tmp_path: Path, family: str) -> None:
    _, *owners = make_owners(tmp_path, family)
    tokens_MBT = torch.randint(300, (2, 4, 64))
    with ExitStack() as stack:
        sources, _ = open_sources(stack, owners)
        adapters = [source.factors for source in sources]
        merged = regmean(open_checkpoints(stack, sources)[0], adapters, tokens_MBT.tolist(), [1, 1])

    last = list(merged)[-1]
    inputs = []
    for owner, tokens_BT in zip(owners, tokens_MBT, strict=True):
        model = transformers.AutoModelForCausalLM.from_pretrained(owner)
        layer = model.get_submodule(last.removesuffix(".weight"))
        layer.register_forward_pre_hook(lambda _, args: inputs.append(args[0].flatten(0, 1)))
        model(tokens_BT)
    expected = merge_layer([each.get(last) for each in adapters], torch.stack(inputs), [1, 1])
    torch.testing.assert_close(merged[last].a_RI, expected.a_RI)


@pytest.mark.slow
def test_regmean_is_nearer_to_each_owner_than_the_mean(tmp_path: Path) -> None:
    base, anna, ben = make_owners(tmp_path)
    texts = {anna: "who keeps the bees", ben: "1234+5678=6912"}
    data = []
    for owner, text in texts.items():
        rows = [{"prompt": text, "completion": text}]
        data.append(f"--data={write_jsonl(owner.with_suffix('.jsonl'), rows)}")
    assert run_command("model", "merge", tmp_path / "regmean", anna, ben, *data)["is_adapter"]
    run_command("model", "merge", tmp_path / "mean", anna, ben)

    tokenizer = transformers.AutoTokenizer.from_pretrained(base)

    def logits(folder: Path, text: str) -> torch.Tensor:
        model = transformers.AutoModelForCausalLM.from_pretrained(folder)
        return model(torch.tensor([tokenizer.encode(text)])).logits

    for owner, text in texts.items():
        own = logits(owner, text)
        errors = [own.dist(logits(tmp_path / name, text)) for name in ("regmean", "mean")]
        assert errors[0] < errors[1] / 2


@pytest.mark.slow
def test_the_report_has_the_losses_of_eval(tmp_path: Path) -> None:
    _, anna, ben = make_owners(tmp_path)
    files = [write_jsonl(tmp_path / f"{word}.jsonl", [chat("who?", word)]) for word in ("a", "bee")]
    options = [f"--eval-data={file}" for file in files]
    _, of_ben = run_command("model", "merge", tmp_path / "out", anna, ben, *options)["owners"]
    for name, folder in {"own": ben, "merged": tmp_path / "out"}.items():
        evaluated = run_command("eval", folder, "--data", files[1], "--examples=0")
        assert of_ben[name]["loss"] == pytest.approx(evaluated["loss"])
        assert of_ben["base"]["loss"] == pytest.approx(evaluated["base"]["loss"])


def test_template_stop_tokens_and_licences_of_all_sources_survive(tmp_path: Path) -> None:
    raw = pretrained(tmp_path / "raw", "qwen2", eos_token_id=5, max_window_layers=1)
    assistant = pretrained(tmp_path / "assistant", "qwen2", eos_token_id=7)
    (raw / "chat_template.jinja").unlink()
    for folder, licence in {raw: "apache-2.0", assistant: "cc-by-nc-4.0"}.items():
        (folder / "README.md").write_text(f"---\nlicense: {licence}\n---\n")
        (folder / "LICENSE").write_text(licence)
    out = tmp_path / "out"
    with pytest.warns(UserWarning, match="max_window_layers|licences|stop tokens"):
        run_command("model", "merge", out, raw, assistant)
    assert (out / "chat_template.jinja").read_text() == TEMPLATE
    assert read_json(out / "generation_config.json")["eos_token_id"] == [7, 5]
    assert read_licence(out) == "apache-2.0, cc-by-nc-4.0"
    assert {file.read_text() for file in out.glob("LICENSE*")} == {"apache-2.0", "cc-by-nc-4.0"}


def test_another_base_needs_the_users_word(tmp_path: Path) -> None:
    base, anna, ben = make_owners(tmp_path)
    config = read_json(ben / "adapter_config.json") | {"base_model_name_or_path": "/home/ben/base"}
    (ben / "adapter_config.json").write_text(json.dumps(config))
    command = ("model", "merge", tmp_path / "out", anna, ben)
    decentra(*command).refused(2, "/home/ben/base", "--base")
    with pytest.warns(UserWarning, match="was trained on"):
        run_command(*command, "--base", base)


@pytest.mark.slow
def test_what_would_be_silently_wrong_is_refused(tmp_path: Path) -> None:
    base, anna, ben = make_owners(tmp_path)
    merge = ("model", "merge", tmp_path / "out", anna)
    decentra(*merge, ben, "--only=*norm*").refused(2, "matches no tensor")
    decentra(*merge, save_adapter(tmp_path / "dora", base, use_dora=True)).refused(2, "use_dora")
    decentra(*merge, "--whole", "--weights=0.5").refused(2, "task_arithmetic")
    for method in ("task_arithmetic", "ties"):
        decentra(*merge, ben, "--method", method, "--scale=1e300").refused(5, "not finite")
    assert not (tmp_path / "out").exists()


def test_tensors_that_transformers_does_not_load_are_kept(tmp_path: Path) -> None:
    base, anna, _ = make_owners(tmp_path)
    plain = shutil.copytree(base, tmp_path / "plain")
    other = shutil.copytree(base, tmp_path / "other")
    names = ("mtp.fc.weight", "model.layers.2.eh_proj.weight")
    for folder, value in {base: 1.0, other: 3.0}.items():
        file = folder / "model.safetensors"
        tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
        extras = {name: torch.full((2, 2), value) for name in names}
        save_file(tensors | extras, file, {"format": "pt"})

    def read(*words: object) -> dict[str, float]:
        target = tmp_path / f"output-{len(list(tmp_path.iterdir()))}"
        run_command("model", *(target if word == "OUT" else word for word in words))
        tensors = load_file(next(target.glob("*.safetensors")))
        return {name: float(each[0, 0]) for name, each in tensors.items() if each.shape == (2, 2)}

    assert read("merge", "OUT", anna, "--whole") == dict.fromkeys(names, 1.0)
    assert read("merge", "OUT", base, other) == dict.fromkeys(names, 2.0)
    assert read("merge", "OUT", plain, other) == dict.fromkeys(names, 3.0)
    assert read("merge", "OUT", plain, "--base", base, "--method=ties") == dict.fromkeys(names, 1.0)
    sliced = read("slice", base, "OUT", "--layers=1")
    assert sliced.keys() == {"mtp.fc.weight", "model.layers.1.eh_proj.weight"}


@pytest.mark.slow
def test_each_source_is_compared_with_the_merge_on_its_own_windows(tmp_path: Path) -> None:
    _, anna, ben = make_owners(tmp_path)
    write_row_arguments(ben, {"max_length": 16})
    data = write_jsonl(tmp_path / "text.jsonl", [{"text": "The bees swarmed. " * 30}])
    report = run_command("model", "merge", tmp_path / "both", anna, ben, "--eval-data", data)
    for owner, folder in zip(report["owners"], (anna, ben), strict=True):
        alone = run_command("eval", folder, "--data", data)
        assert owner["own"]["loss"] == pytest.approx(alone["loss"])
        assert owner["base"]["loss"] == pytest.approx(alone["base"]["loss"])
