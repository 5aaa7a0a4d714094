"""A run can fine-tune any language model that transformers loads, and its result loads again."""

import json
from pathlib import Path
from typing import Any

import accelerate
import peft
import pytest
import torch
import transformers
from datasets import Dataset
from huggingface_hub import constants
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, AutoTokenizer

from decentra.errors import ConfigError, ManifestMismatch
from decentra.models.building import load_tensors
from decentra.models.hf.pretrained import load_model, precision_arguments
from decentra.models.sharing.frozen_samples import frozen_samples
from decentra.models.sharing.tensors import shared_tensors
from decentra.runs.creating.recipe import Sharing, create_run
from decentra.runs.run_dir import RunDir
from decentra.train import Run
from tests.support.pretrained import pretrained
from tests.support.without_host import export, fetch, finetuning_run, initial_state, merge
from tests.unit.runs.base_models import change_config, check_against_layout, logits

TEXT_ROWS = Dataset.from_dict({"text": ["one"]})
FAMILIES = {
    "llama": {"tie_word_embeddings": True},
    "gemma3_text": {"sliding_window": 4},
    "gpt2": {"n_embd": 64, "n_layer": 2, "n_head": 2},
    "mixtral": {"num_local_experts": 4},
    "granite": {"logits_scaling": 2.0},
    "stablelm": {},
}


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """The folder of a tiny pretrained model."""
    return pretrained(tmp_path / "source")


def logits_of_folder(folder: Path) -> Tensor:
    return logits(AutoModelForCausalLM.from_pretrained(folder))


# ---------------------------------------------------------------- creating


def test_a_missing_model_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match="no such folder, and no model on the Hugging Face Hub"):
        create_run(tmp_path / "run", "somebody/no-such-model")
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigError, match="no safetensors weights"):
        finetuning_run(tmp_path, tmp_path / "empty")
    assert not (tmp_path / "run").exists()


def test_pickled_weights_are_refused(source: Path, tmp_path: Path) -> None:
    (source / "model.safetensors").rename(source / "pytorch_model.bin")
    with pytest.raises(ConfigError, match="no safetensors weights"):
        finetuning_run(tmp_path, source)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("family", "message"), [("bert", "masked language"), ("t5", "encoder")])
def test_models_that_are_not_causal_are_refused(
    family: str, message: str, source: Path, tmp_path: Path
) -> None:
    config = transformers.AutoConfig.for_model(family)
    (source / "config.json").write_text(config.to_json_string())
    with pytest.raises(ConfigError, match=message):
        finetuning_run(tmp_path, source)


def test_an_untidy_folder_is_accepted_without_its_duplicate_weights(
    source: Path, tmp_path: Path
) -> None:
    (source / "generation_config.json").write_text(json.dumps({"temperature": 0.6, "top_p": 0.9}))
    (source / "consolidated.safetensors").write_bytes((source / "model.safetensors").read_bytes())
    change_config(source, architectures=["LlamaModel"])
    files = finetuning_run(tmp_path, source).manifest().files
    assert "model.safetensors" in files
    assert "consolidated.safetensors" not in files


def test_the_chat_templates_end_of_turn_becomes_an_eos_token(source: Path, tmp_path: Path) -> None:
    run = fetch(finetuning_run(tmp_path, source))
    eos_tokens = transformers.GenerationConfig.from_pretrained(run.folder).eos_token_id
    end_of_turn = AutoTokenizer.from_pretrained(source).convert_tokens_to_ids("<|eot|>")
    assert end_of_turn in eos_tokens


def test_an_adapters_tokenizer_keeps_its_class(tmp_path: Path) -> None:
    """GPT-2's tokenizer takes its class from config.json, which an adapter does not have."""
    source = pretrained(tmp_path / "source", "gpt2", **FAMILIES["gpt2"])
    (source / "tokenizer_config.json").write_text('{"model_max_length": 64}')
    run = fetch(finetuning_run(tmp_path, source))
    expected = {
        "tokenizer_class": type(AutoTokenizer.from_pretrained(source)).__name__,
        "model_max_length": 64,
    }
    assert json.loads((run.folder / "tokenizer_config.json").read_text()) == expected


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (None, "User: Who?\nAssistant: Me.<|endoftext|>\n"),
        ("{{ messages[0]['content'] }}", "Who?"),
    ],
    ids=["default", "given"],
)
@pytest.mark.filterwarnings("ignore:the model has no chat template")
def test_a_model_without_a_chat_template_gets_one(
    template: str | None, expected: str, source: Path, tmp_path: Path
) -> None:
    (source / "chat_template.jinja").unlink()
    tokenizer = fetch(finetuning_run(tmp_path, source, chat_template=template)).tokenizer()
    chat = [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "Me."}]
    assert tokenizer.apply_chat_template(chat, tokenize=False) == expected


# ---------------------------------------------------------------- loading


@pytest.mark.slow_variants
@pytest.mark.parametrize("family", ["llama", "gpt2"])
@pytest.mark.parametrize("bits", [32, 16, 4])
def test_the_base_model_is_recognised_at_every_precision(
    bits: int, family: str, tmp_path: Path
) -> None:
    source = pretrained(tmp_path / "source", family, **FAMILIES[family])
    other_base = AutoModelForCausalLM.from_pretrained(source)
    for parameter in other_base.parameters():
        nn.init.normal_(parameter, std=0.02)
    other_base.save_pretrained(tmp_path / "other")
    run_dir = finetuning_run(tmp_path, source)
    layout = run_dir.layout(run_dir.manifest())
    assert len(layout.frozen) > 5

    run = fetch(run_dir)
    check_against_layout(run.adapted(load_model(source, **precision_arguments(bits))), layout)
    wrong_model = run.adapted(load_model(tmp_path / "other", **precision_arguments(bits)))
    with pytest.raises(ManifestMismatch, match="frozen"):
        check_against_layout(wrong_model, layout)


def test_a_checkpoint_without_its_head_is_refused(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    model = AutoModelForCausalLM.from_pretrained(source)
    model.config.tie_word_embeddings = False
    model.base_model.save_pretrained(source)
    with pytest.raises(ConfigError, match=r"is missing the weights lm_head\.weight"):
        load_model(source)


def test_a_base_model_with_offloaded_layers_is_recognised_by_the_others(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    run_dir = finetuning_run(tmp_path, source)
    model = fetch(run_dir).adapted(load_model(source))
    accelerate.cpu_offload(model.get_input_embeddings())
    assert model.get_input_embeddings().weight.is_meta
    check_against_layout(model, run_dir.layout(run_dir.manifest()))
    assert frozen_samples(model, shared_tensors(model))


def test_a_script_that_builds_its_own_lora_is_pointed_to_the_runs(
    source: Path, tmp_path: Path
) -> None:
    run = finetuning_run(tmp_path, source)
    config = peft.LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(source), config)
    with pytest.raises(ConfigError, match="adapted"):
        check_against_layout(model, run.layout(run.manifest()))


def trainable_names(model: nn.Module) -> list[str]:
    return [name for name, parameter in model.named_parameters() if parameter.requires_grad]


def model_with_initial_state(run: RunDir) -> nn.Module:
    """Returns the model of a peer that has just joined a run that trains all weights."""
    model = fetch(run).model(bits=32)
    state = initial_state(run)
    assert set(state) == set(shared_tensors(model))
    assert set(state) == {name for name, _ in model.named_parameters() if ".frozen." not in name}
    load_tensors(model, state, state.__getitem__)
    return model


@pytest.mark.trial
@pytest.mark.parametrize(
    ("family", "shape"),
    [
        ("gpt2", FAMILIES["gpt2"]),
        ("gemma3_text", FAMILIES["gemma3_text"]),
        ("gptj", {"rotary_dim": 4}),
        ("gpt_neo", {"attention_types": [[["global", "local"], 1]]}),
        ("gpt_neox", {}),
        ("mamba", {}),
    ],
)
def test_a_model_that_is_built_empty_gets_its_masks_and_tables(
    family: str, shape: dict[str, Any], tmp_path: Path
) -> None:
    source = pretrained(tmp_path / "source", family, **shape)
    model = model_with_initial_state(finetuning_run(tmp_path, source, is_full=True))
    torch.testing.assert_close(logits(model), logits_of_folder(source))


def test_buffers_reach_the_peers_and_the_export(tmp_path: Path) -> None:
    """The routers of GLM-4 keep a correction for each expert in a buffer."""
    source = pretrained(
        tmp_path / "source",
        "glm4_moe",
        n_routed_experts=4,
        num_experts_per_tok=2,
        moe_intermediate_size=32,
        first_k_dense_replace=0,
        n_group=1,
        topk_group=1,
    )
    original = AutoModelForCausalLM.from_pretrained(source)
    for name, buffer in original.named_buffers():
        if "correction" in name:
            buffer.normal_()
    original.save_pretrained(source)

    sharing = Sharing(num_peers=1, trains_dense=True)
    run = finetuning_run(tmp_path, source, is_full=True, sharing=sharing)
    torch.testing.assert_close(logits(model_with_initial_state(run)), logits(original))
    torch.testing.assert_close(logits_of_folder(export(run, initial_state(run))), logits(original))


def test_a_separate_head_is_trained_although_the_config_ties_it(
    source: Path, tmp_path: Path
) -> None:
    """transformers ignores `tie_word_embeddings` if the two tensors differ."""
    change_config(source, tie_word_embeddings=True)
    run = finetuning_run(tmp_path, source, is_full=True)
    expected = logits_of_folder(source)
    torch.testing.assert_close(logits(model_with_initial_state(run)), expected)
    torch.testing.assert_close(logits_of_folder(export(run, initial_state(run))), expected)


# ---------------------------------------------------------------- rows and arguments


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    root = tmp_path_factory.mktemp("arguments")
    arguments = {"packing": False, "learning_rate": 1e-3}
    return fetch(finetuning_run(root, pretrained(root / "source"), arguments=arguments))


def test_a_peers_arguments_override_the_runs_and_those_the_defaults(run: Run) -> None:
    arguments = run.arguments(TEXT_ROWS, {"learning_rate": 1e-4})
    assert arguments["learning_rate"] == 1e-4
    assert arguments["packing"] is False
    assert run.arguments(TEXT_ROWS, {"seed": 0, "logging_steps": 0.1})["seed"] == 0


def test_a_plain_trainer_gets_the_epochs_of_the_run(run: Run) -> None:
    assert run.arguments(TEXT_ROWS, {})["num_train_epochs"] == run.manifest.stop.epochs


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"lerning_rate": 1}, "did you mean learning_rate"),
        ({"learning_rate": "fast"}, "expected a number"),
        ({"learning_rate": -1}, "expected a number"),
        ({"learning_rate": [1]}, "expected a number"),
        ({"lr_scheduler_type": "linaer"}, "expected one of linear"),
    ],
)
def test_invalid_arguments_are_refused(arguments: dict[str, Any], message: str, run: Run) -> None:
    with pytest.raises(ConfigError, match=message):
        run.arguments(TEXT_ROWS, arguments)


# ---------------------------------------------------------------- exporting


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_full", [False, True], ids=["adapter", "full"])
@pytest.mark.parametrize("family", FAMILIES)
def test_the_export_loads_with_transformers_or_peft(
    family: str, is_full: bool, tmp_path: Path
) -> None:
    source = pretrained(tmp_path / "source", family, **FAMILIES[family])
    (source / "tokenizer.model").write_bytes(b"for llama.cpp")
    run = finetuning_run(tmp_path, source, is_full=is_full)
    state = initial_state(run)
    for tensor in state.values():  # stands in for training
        tensor.add_(0.01 * torch.randn_like(tensor))

    exported = export(run, state, base=source)
    auto_class = AutoModelForCausalLM if is_full else peft.AutoPeftModelForCausalLM
    trained_logits = logits(auto_class.from_pretrained(exported))
    assert (trained_logits - logits_of_folder(source)).abs().max() > 1e-3
    assert AutoTokenizer.from_pretrained(exported).chat_template
    assert (exported / "tokenizer.model").read_bytes() == b"for llama.cpp"
    if is_full:
        return

    merged = merge(run, state, source)
    torch.testing.assert_close(logits_of_folder(merged), trained_logits, atol=1e-4, rtol=1e-3)
