"""Every kind of base model trains, or `init` says why it does not."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
import transformers
import trl
from datasets import Dataset

from decentra.cli.requirements import describe_requirements
from decentra.config import ColumnMap
from decentra.devices.footprint import default_workload
from decentra.errors import ConfigError, IntegrityError
from decentra.runs.creating.initial_model import new_model
from decentra.runs.creating.recipe import create_run
from decentra.runs.run_dir import RunDir
from decentra.train import Run
from tests.support.chats import chat, write_jsonl
from tests.support.pretrained import SHAPE, pretrained
from tests.support.without_host import fetch, finetuning_run
from tests.unit.runs.base_models import change_config, check_against_layout, logits

LONG_ROWS = Dataset.from_dict({"text": ["The quick brown fox jumps over the lazy dog. " * 8]})
MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 32, "mamba_d_state": 8, "mamba_chunk_size": 16}
HYBRIDS = {
    "falcon_h1": MAMBA | {"mamba_d_ssm": 128},
    "mamba": {"state_size": 4},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "qwen3_5_text": {
        "layer_types": ["linear_attention", "full_attention"],
        "linear_key_head_dim": 16,
        "linear_value_head_dim": 16,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
    },
}
FP8_BLOCK = 32


def train(run_dir: RunDir, bits: int | None = None, **own: Any) -> Any:
    """Makes one step as `join` does, and checks that it moves every matrix of the adapter."""
    run = fetch(run_dir)
    own |= {"max_steps": 1, "warmup_steps": 0, "use_cpu": True, "disable_tqdm": True}
    plan = run.plan(LONG_ROWS, own, bits=bits)
    arguments = run.arguments(LONG_ROWS, own, plan)
    model = run.model(plan=plan)
    check_against_layout(model, run_dir.layout(run.manifest))
    config = trl.SFTConfig(**arguments)
    trl.SFTTrainer(model, config, train_dataset=LONG_ROWS, processing_class=run.tokenizer()).train()
    trained = [(name, tensor) for name, tensor in model.named_parameters() if tensor.requires_grad]
    assert trained
    assert [name for name, tensor in trained if not tensor.any()] == []
    return model


@pytest.mark.trial
@pytest.mark.parametrize("family", HYBRIDS)
def test_a_hybrid_trains_its_whole_adapter(family: str, tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source", family, **HYBRIDS[family])
    train(finetuning_run(tmp_path, source), max_length=16)


def test_a_mamba_hybrid_gets_an_adapter(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source", "falcon_h1", **HYBRIDS["falcon_h1"])
    run = finetuning_run(tmp_path, source)
    names = run.layout(run.manifest()).shapes
    assert any("mamba.in_proj" in name for name in names)
    assert not any("mamba.out_proj" in name for name in names)


def multimodal(folder: Path) -> Path:
    pretrained(folder)
    vision = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    vision |= {"num_hidden_layers": 1, "image_size": 28, "patch_size": 14}
    config = transformers.Gemma3Config(
        text_config=SHAPE, vision_config=vision, mm_tokens_per_image=4
    )
    transformers.Gemma3ForConditionalGeneration(config).save_pretrained(folder)
    return folder


@pytest.mark.slow
def test_a_multimodal_model_gets_an_adapter_on_its_text_model_only(tmp_path: Path) -> None:
    train(finetuning_run(tmp_path, multimodal(tmp_path / "source")))


def test_a_head_that_trl_would_skip_is_refused(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source", "bert", is_decoder=True)
    with pytest.raises(ConfigError, match="between its backbone and its output layer"):
        finetuning_run(tmp_path, source)


# ---------------------------------------------------------------- positions


@pytest.mark.slow_variants
@pytest.mark.parametrize("own", [{}, {"max_length": 512}, {"max_length": None}], ids=str)
@pytest.mark.filterwarnings("ignore:the model has 16 positions")
def test_rows_are_cut_to_the_positions_of_the_model(own: dict[str, Any], tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source", "gpt2", max_position_embeddings=16)
    with pytest.warns(UserWarning, match="has 16 positions"):
        run = finetuning_run(tmp_path, source, arguments={"max_length": 64})
    assert default_workload(run.manifest()).step_tokens == run.manifest().batch_size * 16
    train(run, **own)
    train(finetuning_run(tmp_path / "default", source), **own)


def test_a_chosen_length_stays_for_rotary_positions(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source", max_position_embeddings=16)
    run = finetuning_run(tmp_path, source, arguments={"max_length": 64})
    assert run.manifest().sft["max_length"] == 64


# ---------------------------------------------------------------- quantised checkpoints


def save_with_bitsandbytes(folder: Path, **settings: Any) -> None:
    quantization = transformers.BitsAndBytesConfig(**settings)
    model = transformers.AutoModelForCausalLM.from_pretrained(
        pretrained(folder.with_name("plain")), quantization_config=quantization
    )
    model.save_pretrained(pretrained(folder))


def save_in_fp8(folder: Path) -> None:
    path = pretrained(folder) / "model.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    scale = 1e-3
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        num_blocks = [size // FP8_BLOCK for size in tensors[name].shape]
        tensors[f"{name}_scale_inv"] = torch.full(num_blocks, scale)
        tensors[name] = (tensors[name] / scale).to(torch.float8_e4m3fn)
    safetensors.torch.save_file(tensors, path, metadata={"format": "pt"})
    settings = {"quant_method": "fp8", "weight_block_size": [FP8_BLOCK, FP8_BLOCK]}
    change_config(folder, quantization_config=settings)


@pytest.mark.parametrize("bits", [4, pytest.param(8, marks=pytest.mark.trial)])
def test_a_checkpoint_of_bitsandbytes_is_announced_and_trained_in_its_bits(
    bits: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_with_bitsandbytes(tmp_path / "source", **{f"load_in_{bits}bit": True})
    run = finetuning_run(tmp_path, tmp_path / "source")
    assert f"frozen weights in {bits} bits" in describe_requirements(run.manifest())["memory"]
    train(run)
    assert f"frozen weights in {bits} bits" in capsys.readouterr().err


def test_a_checkpoint_in_fp8_is_dequantised_and_trained(tmp_path: Path) -> None:
    save_in_fp8(tmp_path / "source")
    with pytest.warns(UserWarning, match="--bits 4 is ignored"):
        model = train(finetuning_run(tmp_path, tmp_path / "source"), bits=4)
    plain = transformers.AutoModelForCausalLM.from_pretrained(pretrained(tmp_path / "plain"))
    with model.disable_adapter():
        error = logits(model) - logits(plain)
    assert error.norm() < 0.2 * logits(plain).norm()  # FP8 has three bits of mantissa


@pytest.mark.parametrize(
    ("settings", "is_full", "message"),
    [
        ({"quant_method": "bitsandbytes", "load_in_4bit": True}, True, "Omit --full"),
        ({"quant_method": "fp8"}, True, "Omit --full"),
        ({"quant_method": "gptq", "bits": 4}, False, "gptq, which decentra does not fine-tune"),
    ],
)
def test_a_quantised_checkpoint_that_cannot_be_trained_is_refused(
    settings: dict[str, Any], is_full: bool, message: str, tmp_path: Path
) -> None:
    source = pretrained(tmp_path / "source")
    change_config(source, quantization_config=settings)
    with pytest.raises(ConfigError, match=message):
        finetuning_run(tmp_path, source, is_full=is_full)
    assert not (tmp_path / "run").exists()


# ---------------------------------------------------------------- the end of an answer


def change_end_of_turn(source: Path, matrix_name: str, *, is_zero: bool) -> None:
    """Makes the row of `<|eot|>` zero, or like that of the last token, which is unused."""
    token = transformers.AutoTokenizer.from_pretrained(source).convert_tokens_to_ids("<|eot|>")
    path = source / "model.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    (matrix,) = [tensor for name, tensor in tensors.items() if matrix_name in name]
    matrix[token] = 0.0 if is_zero else 1.001 * matrix[-1]
    safetensors.torch.save_file(tensors, path, metadata={"format": "pt"})


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["untied", "tied", "zero", "multimodal"])
def test_chats_are_refused_with_an_untrained_end_of_turn(kind: str, tmp_path: Path) -> None:
    source = tmp_path / "source"
    if kind == "multimodal":
        multimodal(source)
    else:
        pretrained(source, tie_word_embeddings=kind == "tied")
    matrix_name = "embed_tokens" if kind in ("tied", "multimodal") else "lm_head"
    change_end_of_turn(source, matrix_name, is_zero=kind == "zero")
    run = fetch(finetuning_run(tmp_path, source))

    chats = write_jsonl(tmp_path / "chats.jsonl", [{"text": "dog"}, chat("dog?", "lazy")])
    with pytest.raises(ConfigError, match=r"untrained.*--full.*allow_chats=true"):
        run.prepare_rows([chats], {})
    assert run.prepare_rows([write_jsonl(tmp_path / "texts.jsonl", [{"text": "a dog"}])], {}).train


def test_chats_are_allowed_if_the_end_of_turn_can_be_learnt_or_on_request(tmp_path: Path) -> None:
    source = str(pretrained(tmp_path / "source"))
    assert create_run(tmp_path / "trained", source).allow_chats
    change_end_of_turn(Path(source), "lm_head", is_zero=False)
    assert create_run(tmp_path / "full", source, is_full=True).allow_chats
    assert create_run(tmp_path / "forced", source, settings={"allow_chats": True}).allow_chats


@pytest.mark.slow_variants
@pytest.mark.parametrize("added", [["<calm>"], ["<calm>", "<angry>"]], ids=len)
def test_an_answer_with_an_untrained_token_needs_the_output_layer(added, tmp_path):
    source = pretrained(tmp_path / "source")
    tokenizer = transformers.AutoTokenizer.from_pretrained(source)
    model = transformers.AutoModelForCausalLM.from_pretrained(source)
    model.resize_token_embeddings(len(tokenizer))
    tokenizer.add_tokens(added)
    model.resize_token_embeddings(len(tokenizer))
    tokenizer.save_pretrained(source)
    model.save_pretrained(source)
    run = fetch(finetuning_run(tmp_path, source))

    answers = [write_jsonl(tmp_path / "answers.jsonl", [chat("dog?", "<calm> lazy")])]
    with pytest.raises(ConfigError, match=r"'<calm>'.*--full.*ignore=<calm>"):
        run.prepare_rows(answers, {})
    assert run.prepare_rows(answers, {}, ColumnMap(ignore=("<calm>",))).train
    assert run.prepare_rows([write_jsonl(tmp_path / "a.jsonl", [chat("<calm>", "dog")])], {}).train
    create_run(tmp_path / "full" / "run", str(source), is_full=True)
    assert fetch(RunDir(tmp_path / "full" / "run")).prepare_rows(answers, {}).train


@pytest.mark.parametrize("own", [{}, {"pad_token_id": 7}, {"pad_token_id": 255}], ids=str)
def test_a_new_model_freezes_no_token_of_the_text_as_padding(own):
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    initial = new_model({"model_type": "olmoe", "eos_token_id": None, **sizes, **own}, None, None)
    assert json.loads(initial.files["config.json"]).get("pad_token_id") is None


def test_an_end_of_turn_beyond_the_vocabulary_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has only 260 tokens"):
        finetuning_run(tmp_path, pretrained(tmp_path / "source", vocab_size=260))


# ---------------------------------------------------------------- what the run records


def test_run_toml_has_only_the_rules_that_apply(tmp_path: Path) -> None:
    run = finetuning_run(tmp_path, pretrained(tmp_path / "source"))
    rules = tomllib.loads(run.toml.read_text())
    assert "placement" not in rules
    assert "config" not in rules["model"]
    assert rules["sft"]["learning_rate"] == run.manifest().inner_lr


def test_a_model_that_differs_from_the_runs_names_the_library_and_both_versions(
    tmp_path: Path,
) -> None:
    run = fetch(finetuning_run(tmp_path, pretrained(tmp_path / "source")))
    assert run.manifest.libraries["transformers"] == transformers.__version__
    config = json.loads((run.folder / "config.json").read_text())
    change_config(run.folder, intermediate_size=2 * config["intermediate_size"])
    with pytest.raises(IntegrityError, match=r"organiser$"):
        run.model()

    libraries = run.manifest.libraries | {"transformers": "9.1.0"}
    newer = Run(run.folder, run.manifest.model_copy(update={"libraries": libraries}))
    both = f"transformers 9.1.0, but this machine has transformers {transformers.__version__}"
    with pytest.raises(IntegrityError, match=both):
        newer.model()
