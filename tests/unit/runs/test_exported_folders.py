"""What `pull` writes has the base model's format, and its card's code loads what was trained."""

import json
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import peft
import pytest
import safetensors.torch
import torch
import transformers
import yaml
from torch import Tensor

from decentra.devices.inference_plan import InferencePlan
from decentra.errors import ConfigError
from decentra.hub.files import CONFIG_FILE, README_FILE, WEIGHTS_FILE, read_json, save_tensors
from decentra.models.hf.base_location import LOCATION_FILE, recorded_base
from decentra.models.hf.card import ModelCard, TrainingRecord, read_licence, write_card
from decentra.models.hf.export import copy_model
from decentra.models.hf.meta_model import count_parameters
from decentra.models.hf.portable import portable_config
from decentra.models.hf.pretrained import load_model
from decentra.models.hf.quantization import keep_differentiable
from decentra.models.merging import merge_adapter
from decentra.models.sharing.tensors import shared_tensors
from decentra.modular.convert import slice_model
from decentra.modular.merge import merge as merge_models
from decentra.modular.merge_methods import MergeConfig
from decentra.runs import loading
from decentra.runs.exporting.export import get_base_path
from decentra.runs.exporting.trained_model import write_merged, write_result
from decentra.runs.loading import load_for_inference
from decentra.runs.run_dir import RunDir
from tests.support.mixtures import save_mixture
from tests.support.pretrained import multimodal, pretrained
from tests.support.without_host import (
    export,
    fetch,
    finetuning_run,
    initial_state,
    merge,
    random_state,
    with_state,
)

TOKENS_BT = torch.tensor([[1, 5, 9, 42, 7]])


def logits(model: Any) -> Tensor:
    with torch.no_grad():
        return model.float().eval()(input_ids=TOKENS_BT, use_cache=False).logits


def tensors_of(folder: Path) -> dict[str, Tensor]:
    return safetensors.torch.load_file(folder / WEIGHTS_FILE)


def format_of(folder: Path) -> dict[str, Any]:
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors_of(folder).items()}


def change_config(folder: Path, *removed: str, **changes: Any) -> None:
    config = read_json(folder / CONFIG_FILE) | changes
    for key in removed:
        del config[key]
    (folder / CONFIG_FILE).write_text(json.dumps(config))


def run_card(folder: Path) -> Any:
    """Runs the code in a folder's card, and returns the model that it loads."""
    (code,) = re.findall(r"```python\n(.*?)```", (folder / README_FILE).read_text(), re.DOTALL)
    variables: dict[str, Any] = {"FOLDER": str(folder)}
    exec(code, variables)
    assert variables["tokenizer"].chat_template
    return variables["model"]


def metadata_of(folder: Path) -> dict[str, Any]:
    return yaml.safe_load((folder / README_FILE).read_text().split("---\n")[1])


def model_of_peer(run: RunDir, state: dict[str, Tensor]) -> Any:
    model = fetch(run).model(bits=32)
    for name, entry in shared_tensors(model).items():
        entry.tensor.data.copy_(state[name])
    return model


def older_llama(folder: Path) -> Path:
    """It has `rope_theta` at the top of config.json, and its tied head is in the file."""
    pretrained(folder, tie_word_embeddings=True)
    change_config(folder, "rope_parameters", rope_theta=100_000)
    tensors = tensors_of(folder)
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].clone()
    save_tensors(folder / WEIGHTS_FILE, tensors)
    return folder


def gpt2_without_prefix(folder: Path) -> Path:
    """As the original on the Hub, which was saved without its head."""
    pretrained(folder, "gpt2", n_embd=64, n_layer=2, n_head=2)
    tensors = tensors_of(folder)
    renamed = {name.removeprefix("transformer."): tensor for name, tensor in tensors.items()}
    save_tensors(folder / WEIGHTS_FILE, renamed)
    return folder


BASES: dict[str, Callable[[Path], Path]] = {
    "older_llama": older_llama,
    "gpt2": gpt2_without_prefix,
    "renamed_head": partial(pretrained, kind="gpt_neox"),
    "multimodal": multimodal,
    "mixture": save_mixture,
}


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", BASES)
def test_adapter_and_merged_folder_compute_what_the_peers_trained(
    kind: str, tmp_path: Path
) -> None:
    base = BASES[kind](tmp_path / "base")
    original = load_model(base)
    run = finetuning_run(tmp_path, base)
    state = random_state(run)
    expected = logits(model_of_peer(run, state))
    assert (expected - logits(original)).abs().max() > 1e-3

    merged = merge(run, state, base)
    assert format_of(merged) == format_of(base)
    settings = read_json(merged / CONFIG_FILE)
    assert settings.items() <= portable_config(read_json(base / CONFIG_FILE)).items()
    assert settings.keys() == portable_config(json.loads(run_config(run))).keys()
    assert len({path.stat().st_mode for path in merged.iterdir()}) == 1
    assert with_state(run, state).count_parameters(is_merged=True) == count_parameters(original)

    assert type(run_card(merged)) is type(original)
    for folder in (merged, export(run, state, base)):
        torch.testing.assert_close(logits(run_card(folder)), expected, atol=1e-4, rtol=1e-3)


def run_config(run: RunDir) -> bytes:
    """Returns the base model's config.json as it has passed the sanitiser."""
    return (fetch(run).folder / CONFIG_FILE).read_bytes()


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", BASES)
def test_all_weights_are_exported_in_the_layout_of_the_base(kind: str, tmp_path: Path) -> None:
    base = BASES[kind](tmp_path / "base")
    in_16_bits = {name: tensor.bfloat16() for name, tensor in tensors_of(base).items()}
    save_tensors(base / WEIGHTS_FILE, in_16_bits)
    run = finetuning_run(tmp_path, base, is_full=True)
    exported = export(run, initial_state(run))
    in_32_bits = {name: tensor.float() for name, tensor in in_16_bits.items()}
    torch.testing.assert_close(tensors_of(exported), in_32_bits, atol=0, rtol=0)
    assert type(run_card(exported)) is type(load_model(base))


@pytest.mark.parametrize("is_full", [False, True])
def test_rope_parameters_are_also_where_ollama_looks(is_full: bool, tmp_path: Path) -> None:
    rope = {"rope_type": "linear", "factor": 2.0, "rope_theta": 777.0}
    base = pretrained(tmp_path / "base", rope_parameters=rope)
    assert "rope_theta" not in read_json(base / CONFIG_FILE)
    run = finetuning_run(tmp_path, base, is_full=is_full)
    state = initial_state(run)
    folder = export(run, state) if is_full else merge(run, state, base)
    settings = read_json(folder / CONFIG_FILE)
    assert settings["rope_theta"] == 777.0
    assert settings["rope_scaling"]["factor"] == 2.0
    assert run_card(folder).config.rope_parameters == rope


def in_bf16(base: Path) -> Path:
    save_tensors(
        base / WEIGHTS_FILE, {name: each.bfloat16() for name, each in tensors_of(base).items()}
    )
    change_config(base, dtype="bfloat16")
    return base


def assert_keeps_the_change(folder: Path, base: Path, expected: Tensor) -> None:
    """Loads the model as users do, in the dtype that its config.json declares."""
    change = expected - logits(load_model(base))
    error = expected - logits(transformers.AutoModelForCausalLM.from_pretrained(folder))
    assert error.norm() < 0.01 * change.norm()


@pytest.mark.slow_variants
@pytest.mark.parametrize("save", [pretrained, save_mixture])
def test_no_merge_rounds_a_small_adapter_away(save: Callable[[Path], Path], tmp_path: Path) -> None:
    base = in_bf16(save(tmp_path / "base"))
    run = finetuning_run(tmp_path, base)
    state = random_state(run, scale=1e-4)
    expected = logits(model_of_peer(run, state))
    assert_keeps_the_change(merge(run, state, base), base, expected)

    adapter = export(run, state, base)
    merge_models([adapter], tmp_path / "whole", MergeConfig(), is_whole=True)
    assert_keeps_the_change(tmp_path / "whole", base, expected)
    slice_model(adapter, tmp_path / "sliced", read_json(base / CONFIG_FILE)["num_hidden_layers"])
    assert_keeps_the_change(tmp_path / "sliced", base, expected)

    merge_models([adapter], tmp_path / "half", MergeConfig(), is_whole=True, dtype="bfloat16")
    assert format_of(tmp_path / "half") == format_of(base)
    assert read_json(tmp_path / "half" / CONFIG_FILE)["dtype"] == "bfloat16"


def test_full_fine_tuning_keeps_small_changes(tmp_path: Path) -> None:
    base = in_bf16(pretrained(tmp_path / "base"))
    run = finetuning_run(tmp_path, base, is_full=True)
    state = random_state(run, scale=2e-5)
    assert_keeps_the_change(export(run, state), base, logits(model_of_peer(run, state)))


def test_an_adapter_finds_its_base_in_a_moved_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    base = pretrained(tmp_path / "base")
    run = finetuning_run(tmp_path, base)
    state = random_state(run)
    expected = logits(model_of_peer(run, state))
    folder = tmp_path / "models/tuned"
    copy_model(base, folder / "base")
    write_result(folder, with_state(run, state), get_base_path(folder))
    assert str(tmp_path) not in (folder / "adapter_config.json").read_text()
    models = [peft.AutoPeftModelForCausalLM.from_pretrained(folder)]

    moved = folder.rename(tmp_path / "moved")
    for model in (*models, load_for_inference(moved), run_card(moved)):
        torch.testing.assert_close(logits(model), expected, atol=1e-4, rtol=1e-3)


@pytest.mark.parametrize("directory", [".", "elsewhere"])
def test_the_path_of_the_base_has_no_login_name(
    directory: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / directory).mkdir(exist_ok=True)
    monkeypatch.chdir(tmp_path / directory)
    monkeypatch.setenv("HOME", str(tmp_path / "mkeller"))
    assert get_base_path(tmp_path / "mkeller/tuned") == "./tuned/base"


def test_an_adapter_hides_the_login_name_in_the_path_of_its_base(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "mkeller"
    base = pretrained(home / "models/small")
    run = finetuning_run(tmp_path, base)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(home)
    folder = home / "tuned"
    folder.mkdir()
    write_result(folder, with_state(run, random_state(run)), str(base))
    assert not [file for file in folder.iterdir() if b"mkeller" in file.read_bytes()]
    expected = logits(peft.AutoPeftModelForCausalLM.from_pretrained(folder))

    monkeypatch.chdir(tmp_path)
    torch.testing.assert_close(logits(load_for_inference(folder)), expected, atol=1e-4, rtol=1e-3)
    monkeypatch.chdir(base)
    assert Path(get_base_path(folder)).resolve() == folder / "base"


def test_a_folder_cannot_redirect_a_hub_name_to_a_local_path(tmp_path: Path) -> None:
    (tmp_path / LOCATION_FILE).write_text('{"owner/name": "/private", "./small": "/small"}')
    assert recorded_base(tmp_path, "owner/name") is None
    assert recorded_base(tmp_path, "./small") == "/small"


def test_the_card_has_no_links_from_the_run(tmp_path: Path) -> None:
    training = TrainingRecord(stages=["Stage 1: on http://nas.home:8000/s3cret/. Trained: 5."])
    write_card(tmp_path, ModelCard(description="See https://nas.home/s3cret", training=training))
    text = (tmp_path / README_FILE).read_text()
    assert "nas.home" not in text
    assert "on (link omitted). Trained" in text


def test_merging_in_16_bits_keeps_fp32_vectors_and_the_unused_tensors(tmp_path: Path) -> None:
    base = pretrained(tmp_path / "base")  # its config.json says float32
    tensors = {name: tensor.bfloat16() for name, tensor in tensors_of(base).items()}
    kept = {"model.norm.weight": torch.rand(64), "mtp.fc.weight": torch.rand(4, 4).bfloat16()}
    save_tensors(base / WEIGHTS_FILE, tensors | kept)
    run = finetuning_run(tmp_path, base)
    merged = tmp_path / "merged"
    merged.mkdir()
    write_merged(
        merged, replace(with_state(run, random_state(run)), dtype=torch.bfloat16), str(base)
    )
    assert format_of(merged) == format_of(base)
    for name, tensor in kept.items():
        assert tensors_of(merged)[name].equal(tensor)


def save_in_4_bits(plain: Path, folder: Path) -> None:
    quantization = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    load_model(plain, quantization_config=quantization).save_pretrained(folder)


def save_in_fp8(plain: Path, folder: Path) -> None:
    tensors = tensors_of(plain)
    for name in [name for name in tensors if "_proj." in name]:
        num_blocks = [size // 32 for size in tensors[name].shape]
        tensors[f"{name}_scale_inv"] = torch.full(num_blocks, 0.001)
        tensors[name] = (1000 * tensors[name]).to(torch.float8_e4m3fn)
    save_tensors(folder / WEIGHTS_FILE, tensors)
    quantization = {"quant_method": "fp8", "weight_block_size": [32, 32]}
    change_config(folder, quantization_config=quantization)


@pytest.mark.slow_variants
@pytest.mark.parametrize("quantize", [save_in_4_bits, save_in_fp8])
def test_a_quantised_base_is_dequantised(
    quantize: Callable[[Path, Path], None], tmp_path: Path
) -> None:
    plain = pretrained(tmp_path / "plain")
    base = pretrained(tmp_path / "base")
    quantize(plain, base)
    run = finetuning_run(tmp_path, base)
    state = random_state(run)
    merged = merge(run, state, base)
    assert format_of(merged) == format_of(plain)
    assert "quantization_config" not in read_json(merged / CONFIG_FILE)
    adapted = run_card(export(run, state, base))
    keep_differentiable(adapted)  # the kernel for AVX512-BF16 fails on the tiny model's widths
    expected = logits(adapted)
    assert (expected - logits(load_model(plain))).abs().max() > 0.1
    torch.testing.assert_close(logits(run_card(merged)), expected, atol=0.01, rtol=0)


@pytest.mark.parametrize(("kind", "bits"), [("llama", 8), ("gpt2", 4)])
def test_other_formats_of_bitsandbytes_give_their_weights_back(
    kind: str, bits: int, tmp_path: Path
) -> None:
    plain = pretrained(tmp_path / "plain", kind)
    quantization = transformers.BitsAndBytesConfig(
        load_in_8bit=bits == 8,
        load_in_4bit=bits == 4,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
    )
    load_model(plain, quantization_config=quantization).save_pretrained(tmp_path / "base")
    merge_adapter({}, tmp_path / "base", tmp_path)
    assert format_of(tmp_path) == format_of(plain)
    restored = tensors_of(tmp_path)
    for name, tensor in tensors_of(plain).items():
        assert (restored[name] - tensor).norm() <= 4 / 2**bits * tensor.norm()


def test_a_trained_tensor_without_a_place_stops_the_merge(tmp_path: Path) -> None:
    base = save_mixture(tmp_path / "base")
    run = finetuning_run(tmp_path, base)
    state = initial_state(run) | {"model.layers.9.mlp.lora.B": torch.ones(4, 4)}
    with pytest.raises(ConfigError, match="do not match the base model"):
        merge(run, state, base)


def test_the_card_has_the_licence_of_the_base_model(tmp_path: Path) -> None:
    base = pretrained(tmp_path / "base")
    (base / README_FILE).write_text("---\nlicense: llama3.2\n---\nlicense: mit\n")
    run = finetuning_run(tmp_path, base)
    metadata = metadata_of(export(run, initial_state(run), base))
    assert metadata == {"library_name": "peft", "license": "llama3.2", "tags": ["decentra"]}


def test_the_card_shows_the_run_and_its_text_adds_no_markup(tmp_path: Path) -> None:
    titles = ["peer", "loss", "forgetting"]
    training = TrainingRecord(42, [titles, ["anna", "1.250", "+0.100"]], "A remark.")
    card = ModelCard(base_model="owner/model@123abc", training=training)
    write_card(tmp_path, card)
    honest = (tmp_path / README_FILE).read_text()
    assert metadata_of(tmp_path)["base_model"] == "owner/model"
    assert "round 42" in honest
    assert "| anna | 1.250 | +0.100 |" in honest

    hostile = "a|b\n---\n```python\nimport os\n```<img src=x>[here](https://example.org)"
    training = TrainingRecord(42, [titles, [hostile, "1.250", "+0.100"]], hostile)
    write_card(tmp_path, ModelCard(hostile, hostile, hostile, hostile, training=training))
    text = (tmp_path / README_FILE).read_text()
    assert metadata_of(tmp_path).keys() == {"library_name", "license", "license_name", "tags"}
    assert metadata_of(tmp_path)["license"] == "other"
    for markup in ("|", "`", "<", "[", "://", "\n---"):
        assert text.count(markup) == honest.count(markup), markup


@pytest.mark.parametrize(
    ("metadata", "licence"),
    [
        ("license: [mit, apache-2.0]", "mit, apache-2.0"),
        ("license:\n- 'llama3.2'", "llama3.2"),
        ("url: https://example.org/?a=1&b=2\nlicense: mit", "mit"),
        ("license: {a: b}", None),
        ("license: 'two words'", None),
        ("tags: &id001 [a]\nlicense: mit", "mit"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_licence_is_read_from_any_card(
    metadata: str, licence: str | None, tmp_path: Path
) -> None:
    (tmp_path / README_FILE).write_text(f"---\n{metadata}\n---\nlicense: other\n")
    assert read_licence(tmp_path) == licence


@pytest.mark.parametrize(
    "metadata",
    [
        "1: 2",
        "x: !!python/name:os.system",
        "x: " + "[" * 500,
        'x: "\\UFFFFFFFF"',
        "a: &a {b: c}\nd: {<<: [*a, *a]}",
        "#" * 100_000,
    ],
    ids=lambda metadata: metadata[:30],
)
def test_a_hostile_card_has_no_licence(metadata: str, tmp_path: Path) -> None:
    (tmp_path / README_FILE).write_text(f"---\nlicense: mit\n{metadata}\n---\n")
    with pytest.warns(match="licence is unknown"):
        assert read_licence(tmp_path) is None


def test_an_adapter_for_experts_is_not_merged_into_16_bits_for_inference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = in_bf16(save_mixture(tmp_path / "base"))
    run = finetuning_run(tmp_path, base)
    state = random_state(run, scale=1e-4)
    expected = logits(model_of_peer(run, state))
    change = expected - logits(load_model(base))
    monkeypatch.setattr(
        loading, "plan_inference", lambda *_, **__: InferencePlan("cpu", "bf16", 16)
    )
    model = load_for_inference(export(run, state, base))
    assert model.dtype == torch.bfloat16
    assert (expected - logits(model)).norm() < 0.1 * change.norm()
