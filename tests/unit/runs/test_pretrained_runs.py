"""Any model that transformers loads can be fine-tuned by a run, and what the run makes of it loads
again.
"""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import peft
import pytest
import safetensors.torch
import torch
import transformers
from datasets import Dataset
from torch import Tensor

import decentra
from decentra.config import RunKind
from decentra.errors import ConfigError, ManifestMismatch
from decentra.fragments.layout import plain_name
from decentra.hf.pretrained import load_model, precision
from decentra.hf.result import FROZEN, merge_adapter, write_result
from decentra.ipc.trainer_proxy import check_parameters
from decentra.models.building import load_tensors
from decentra.models.shared import frozen_values, shared_tensors
from decentra.recipes import Run, create_run, hold_out, warn_of_long_rows
from decentra.runs.create_mixture import Sharing
from decentra.runs.export_experts import Trained, write_merged_mixture, write_mixture
from decentra.runs.run_dir import RunDir
from decentra.runs.weight_average import state_of
from decentra.storage.fragment_store import decode_weights
from decentra.swarm.callback import _without_adapter
from tests.unit.pretrained import pretrained

TOKENS = torch.tensor([[1, 5, 9, 42, 7]])
KINDS = {
    "llama": {"tie_word_embeddings": True},
    "gemma3_text": {"sliding_window": 4},
    "gpt2": {"n_embd": 64, "n_layer": 2, "n_head": 2},
    "mixtral": {"num_local_experts": 4},
    "granite": {"logits_scaling": 2.0},
    "stablelm": {},
}


def first_weights(run: RunDir) -> dict[str, Tensor]:
    """That peers of the run begin with."""
    manifest, layout = run.manifest(), run.layout(run.manifest())
    return state_of(
        layout,
        {
            f.id: decode_weights(f, (run.genesis / manifest.genesis[f.id]).read_bytes())
            for f in layout.fragments
        },
    )


def fetched(run: RunDir, folder: Path) -> Run:
    """As a peer gets it from the run's host."""
    manifest = run.manifest()
    files = {
        name: b"".join((run.genesis / part).read_bytes() for part in parts)
        for name, parts in manifest.files.items()
    }
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return Run(folder, manifest)


def trained_of(run: RunDir, state: dict[str, Tensor], folder: Path) -> Trained:
    """Returns the run's result with these weights. Its files are put into ``folder``."""
    manifest = fetched(run, folder).manifest
    files = {name: (folder / name).read_bytes() for name in manifest.small_files}
    frozen = folder / FROZEN if FROZEN in manifest.files else None
    return Trained(manifest, files, state, frozen)


def pulled(run: RunDir, state: dict[str, Tensor], folder: Path, base: Path | None = None) -> Path:
    """What ``decentra pull`` writes."""
    trained = trained_of(run, state, folder.with_name(f"{folder.name}-fetched"))
    base_name = None if base is None else str(base)
    folder.mkdir()
    if trained.manifest.kind is RunKind.FINETUNE_EXPERTS:
        write_mixture(folder, trained, base_name)
    else:
        write_result(folder, trained.files, state, trained.frozen, base_name)
    return folder


@pytest.mark.parametrize("is_full", [False, True], ids=["adapter", "full"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_result_loads_as_it_is(kind: str, is_full: bool, tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source", kind, **KINDS[kind])
    (source / "tokenizer.model").write_bytes(b"for llama.cpp")
    create_run(tmp_path / "run", str(source), is_full=is_full)
    run = RunDir(tmp_path / "run")
    # trained
    state = {
        name: value + 0.01 * torch.randn_like(value) for name, value in first_weights(run).items()
    }

    pulled(run, state, tmp_path / "result", source)
    load = transformers.AutoModelForCausalLM if is_full else peft.AutoPeftModelForCausalLM
    result = load.from_pretrained(tmp_path / "result").eval()
    before = transformers.AutoModelForCausalLM.from_pretrained(source).eval()
    assert (result(TOKENS).logits - before(TOKENS).logits).abs().max() > 1e-3, (
        "the trained weights are in it"
    )
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "result").chat_template
    assert (tmp_path / "result" / "tokenizer.model").read_bytes() == b"for llama.cpp"
    if not is_full:
        (tmp_path / "merged").mkdir()
        if run.manifest().kind is RunKind.FINETUNE_EXPERTS:
            trained = trained_of(run, state, tmp_path / "fetched")
            write_merged_mixture(tmp_path / "merged", trained, str(source))
        else:
            merge_adapter(tmp_path / "result", str(source), tmp_path / "merged")
        merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged").eval()
        torch.testing.assert_close(
            merged(TOKENS).logits, result(TOKENS).logits, atol=1e-4, rtol=1e-3
        )


def test_what_is_no_model_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with pytest.raises(
        ConfigError, match="no such folder, and the Hugging Face Hub gives no model"
    ):
        create_run(tmp_path / "run", "somebody/no-such-model")
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigError, match="no weights in safetensors"):
        create_run(tmp_path / "run", str(tmp_path / "empty"))
    assert not (tmp_path / "run").exists()


def test_the_chat_templates_end_mark_ends_answers(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    create_run(tmp_path / "run", str(source))
    ends = transformers.GenerationConfig.from_pretrained(
        fetched(RunDir(tmp_path / "run"), tmp_path / "made").folder
    ).eos_token_id
    words = transformers.AutoTokenizer.from_pretrained(source)
    assert words.convert_tokens_to_ids("<|eot|>") in ends


def test_an_adapters_tokenizer_keeps_its_class(tmp_path: Path) -> None:
    """GPT-2's tokenizer_config.json does not name it: there it follows from config.json, which is
    not beside an adapter.
    """
    source = pretrained(tmp_path / "source", "gpt2", **KINDS["gpt2"])
    (source / "tokenizer_config.json").write_text('{"model_max_length": 64}')
    create_run(tmp_path / "run", str(source))
    folder = fetched(RunDir(tmp_path / "run"), tmp_path / "fetched").folder
    expected = {
        "tokenizer_class": type(transformers.AutoTokenizer.from_pretrained(source)).__name__,
        "model_max_length": 64,
    }
    assert json.loads((folder / "tokenizer_config.json").read_text()) == expected


def test_a_run_made_from_a_script_knows_its_model(tmp_path: Path) -> None:
    """Of its own class, and with a tokenizer if it was given one."""
    source = pretrained(tmp_path / "source")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(source)
    decentra.Swarm.create(
        tmp_path / "run", model, tokenizer=transformers.AutoTokenizer.from_pretrained(source)
    )
    run = RunDir(tmp_path / "run")
    result = transformers.AutoModelForSequenceClassification.from_pretrained(
        pulled(run, first_weights(run), tmp_path / "result")
    )
    assert all(
        torch.equal(value, result.state_dict()[name]) for name, value in model.state_dict().items()
    )
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "result").chat_template


ADAPTERS: dict[str, Any] = {
    "lora": lambda: peft.LoraConfig(
        target_modules=["q_proj"], modules_to_save=["lm_head"], task_type="CAUSAL_LM"
    ),
    "vera": lambda: peft.VeraConfig(target_modules=["q_proj"], task_type="CAUSAL_LM"),
    "prompt": lambda: peft.PromptTuningConfig(num_virtual_tokens=3, task_type="CAUSAL_LM"),
    "prefix": lambda: peft.PrefixTuningConfig(num_virtual_tokens=3, task_type="CAUSAL_LM"),
}


@pytest.mark.parametrize("kind", [*ADAPTERS, "half frozen"])
def test_adapters_of_scripts_load_on_their_base(kind: str, tmp_path: Path) -> None:
    """Also one that its script froze in part: the run has the rest."""
    source = pretrained(tmp_path / "source")
    adapted = peft.get_peft_model(
        transformers.AutoModelForCausalLM.from_pretrained(source),
        ADAPTERS.get(kind, ADAPTERS["lora"])(),
    )
    if kind == "half frozen":
        for name, parameter in adapted.named_parameters():
            parameter.requires_grad_(".lora_B." in name)
    decentra.Swarm.create(tmp_path / "run", adapted)
    run = RunDir(tmp_path / "run")
    state = {
        name: value + 0.1 * torch.randn_like(value) for name, value in first_weights(run).items()
    }
    result = pulled(run, state, tmp_path / "result")
    assert (
        json.loads((result / "adapter_config.json").read_text())["base_model_name_or_path"] is None
    ), "a folder of this machine"
    adapted.load_state_dict(
        {
            name: state[plain_name(name)]
            for name in adapted.state_dict()
            if plain_name(name) in state
        },
        strict=False,
    )
    again = peft.PeftModel.from_pretrained(
        transformers.AutoModelForCausalLM.from_pretrained(source), result
    ).eval()
    torch.testing.assert_close(again(TOKENS).logits, adapted.eval()(TOKENS).logits)


def test_prompts_that_are_computed_are_refused(tmp_path: Path) -> None:
    config = peft.PrefixTuningConfig(
        num_virtual_tokens=3, prefix_projection=True, encoder_hidden_size=8, task_type="CAUSAL_LM"
    )
    adapted = peft.get_peft_model(
        transformers.AutoModelForCausalLM.from_pretrained(pretrained(tmp_path / "source")), config
    )
    with pytest.raises(ConfigError, match="without a projection"):
        decentra.Swarm.create(tmp_path / "run", adapted)


@pytest.mark.parametrize("kind", ["bart", "segformer", "clip", "own"])
def test_any_model_comes_out_as_it_went_in(kind: str, tmp_path: Path) -> None:
    """With what was frozen, under the names of its own class."""
    small: dict[str, Any] = {
        "d_model": 16,
        "encoder_layers": 1,
        "decoder_layers": 1,
        "encoder_ffn_dim": 16,
        "decoder_ffn_dim": 16,
    }
    tower = {
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "projection_dim": 8,
    }
    model: Any = {
        "bart": lambda: transformers.BartForConditionalGeneration(
            transformers.BartConfig(vocab_size=60, max_position_embeddings=20, **small)
        ),
        "segformer": lambda: transformers.SegformerForSemanticSegmentation(
            transformers.SegformerConfig(
                hidden_sizes=[8, 8, 8, 8],
                depths=[1, 1, 1, 1],
                num_attention_heads=[1, 1, 1, 1],
                decoder_hidden_size=8,
            )
        ),
        "clip": lambda: transformers.CLIPModel(
            transformers.CLIPConfig(
                text_config=tower | {"vocab_size": 60},
                vision_config=tower | {"image_size": 8, "patch_size": 4},
            )
        ),
        "own": lambda: torch.nn.Sequential(
            torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2)
        ),
    }[kind]()
    next(iter(model.parameters())).requires_grad_(False)
    decentra.Swarm.create(tmp_path / "run", torch.nn.DataParallel(model))
    run = RunDir(tmp_path / "run")
    result = pulled(run, first_weights(run), tmp_path / "result")
    if kind == "own":
        again = torch.nn.Sequential(
            torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2)
        )
        again.load_state_dict(safetensors.torch.load_file(result / "model.safetensors"))
    else:
        again = type(model).from_pretrained(result)
    assert all(
        torch.equal(value, again.state_dict()[name]) for name, value in model.state_dict().items()
    )


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
@pytest.mark.parametrize("bits", [32, 16, 4])
def test_peers_have_the_same_base_model_at_every_precision(
    bits: int, kind: str, tmp_path: Path
) -> None:
    source = pretrained(tmp_path / "source", kind, **KINDS[kind])
    other = transformers.AutoModelForCausalLM.from_pretrained(source)
    for parameter in other.parameters():
        torch.nn.init.normal_(parameter, std=0.02)
    other.save_pretrained(tmp_path / "other")
    create_run(tmp_path / "run", str(source))
    run = RunDir(tmp_path / "run")
    layout = run.layout(run.manifest())
    assert len(layout.frozen) > 5
    for folder, is_same in ((source, True), (tmp_path / "other", False)):
        model = fetched(run, tmp_path / "fetched").adapted(load_model(folder, **precision(bits)))
        shared = shared_tensors(model)
        with nullcontext() if is_same else pytest.raises(ManifestMismatch, match="frozen"):
            check_parameters(
                {name: tuple(one.tensor.shape) for name, one in shared.items()},
                frozen_values(model, shared),
                layout,
            )


def test_an_adapter_that_trains_its_a_matrices_is_told_of_the_runs_own(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    create_run(tmp_path / "run", str(source))
    run = RunDir(tmp_path / "run")
    plain = peft.LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
    shared = shared_tensors(
        peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(source), plain)
    )
    with pytest.raises(ConfigError, match="adapted"):
        check_parameters(
            {name: tuple(one.tensor.shape) for name, one in shared.items()},
            {},
            run.layout(run.manifest()),
        )


def test_the_first_weights_are_found_without_the_adapter(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    create_run(tmp_path / "run", str(source))
    model = (
        fetched(RunDir(tmp_path / "run"), tmp_path / "fetched")
        .adapted(transformers.AutoModelForCausalLM.from_pretrained(source))
        .eval()
    )
    trained = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
    first = model(TOKENS).logits
    for name in trained:
        torch.nn.init.ones_(model.get_parameter(name))
    with _without_adapter(model):
        torch.testing.assert_close(model(TOKENS).logits, first)
    assert [
        name for name, parameter in model.named_parameters() if parameter.requires_grad
    ] == trained


def test_the_same_rows_are_kept_back_after_a_restart() -> None:
    rows = Dataset.from_dict({"text": [f"row {number}" for number in range(400)]})
    train, kept = hold_out(rows)
    assert (len(train), len(kept)) == (380, 20)
    assert not set(train["text"]) & set(kept["text"])
    assert (
        hold_out(rows.select(reversed(range(400))))[1].sort("text")["text"]
        == kept.sort("text")["text"]
    ), "their content chooses"
    assert hold_out(rows.select(range(199)))[1] is None, "too few"


def test_chats_that_are_too_long_are_counted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trl = pytest.importorskip("trl")
    source = pretrained(tmp_path / "source")
    create_run(tmp_path / "run", str(source))
    run = fetched(RunDir(tmp_path / "run"), tmp_path / "fetched")
    asked = [{"role": "user", "content": "What?"}]
    rows = Dataset.from_dict(
        {
            "prompt": [asked] * 3,
            "completion": [
                [{"role": "assistant", "content": "word " * number}] for number in (1, 2, 500)
            ],
        }
    )
    own = {"max_length": 64, "use_cpu": True, "output_dir": str(tmp_path / "out")}
    warn_of_long_rows(
        rows,
        trl.SFTTrainer(
            run.model(32),
            trl.SFTConfig(**run.arguments(rows, own)),
            train_dataset=rows,
            processing_class=run.tokenizer(),
        ),
    )
    assert "1 of 3 rows are cut after 64 tokens" in capsys.readouterr().err


def test_models_without_a_chat_template_get_one(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    (source / "chat_template.jinja").unlink()
    chat = [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "Me."}]
    for given, expected in (
        (None, "User: Who?\nAssistant: Me.<|endoftext|>\n"),
        ("{{ messages[0]['content'] }}", "Who?"),
    ):
        folder = tmp_path / f"run-{given is None}"
        create_run(folder, str(source), chat_template=given)
        words = fetched(RunDir(folder), folder / "fetched").tokenizer()
        assert words.apply_chat_template(chat, tokenize=False) == expected


@pytest.mark.parametrize(("kind", "words"), [("bert", "fills gaps"), ("t5", "encoder")])
def test_models_that_do_not_continue_text_are_refused(
    kind: str, words: str, tmp_path: Path
) -> None:
    source = pretrained(tmp_path / "source")
    (source / "config.json").write_text(transformers.AutoConfig.for_model(kind).to_json_string())
    with pytest.raises(ConfigError, match=words):
        create_run(tmp_path / "run", str(source))


def test_arguments_of_the_training(tmp_path: Path) -> None:
    create_run(
        tmp_path / "run",
        str(pretrained(tmp_path / "source")),
        arguments={"packing": False, "learning_rate": 1e-3},
    )
    run = fetched(RunDir(tmp_path / "run"), tmp_path / "fetched")
    chats = Dataset.from_dict({"text": ["one"]})
    found = run.arguments(chats, {"learning_rate": 1e-4})
    assert (found["packing"], found["learning_rate"]) == (False, 1e-4), (
        "a peer's own, over the run's, over the defaults"
    )
    assert found["max_steps"] > 1e6, "the run ends the training"
    assert "max_steps" not in run.arguments(chats, {"num_train_epochs": 3})
    assert run.arguments(chats, {"seed": 0, "logging_steps": 0.1})["seed"] == 0
    for wrong, words in (
        ({"lerning_rate": 1}, "did you mean learning_rate"),
        ({"learning_rate": "fast"}, "expected a number"),
        ({"learning_rate": -1}, "expected a number"),
        ({"learning_rate": [1]}, "expected a number"),
        ({"lr_scheduler_type": "linaer"}, "expected one of linear"),
        ({"lr_scheduler_type": "cosine"}, "needs an end"),
    ):
        with pytest.raises(ConfigError, match=words):
            run.arguments(chats, wrong)


def peers_model(folder: Path, source: Path, sharing: Sharing | None = None) -> torch.nn.Module:
    """As a peer of a run that trains all weights of ``source`` gets it, with the first weights."""
    create_run(folder / "run", str(source), is_full=True, sharing=sharing)
    run = RunDir(folder / "run")
    model = fetched(run, folder / "model").model(32)
    state = first_weights(run)
    assert set(state) == set(shared_tensors(model))
    assert {name for name, _ in model.named_parameters() if ".frozen." not in name} == set(state)
    load_tensors(model, state, state.__getitem__)
    pulled(run, state, folder / "result")
    return model.eval()  # type: ignore[no-any-return]


def test_buffers_that_were_trained_come_along(tmp_path: Path) -> None:
    """GLM-4's routers have a correction for each expert."""
    shape = {
        "n_routed_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 32,
        "first_k_dense_replace": 0,
        "n_group": 1,
        "topk_group": 1,
    }
    source = pretrained(tmp_path / "source", "glm4_moe", **shape)
    before = transformers.AutoModelForCausalLM.from_pretrained(source).eval()
    for name, buffer in before.named_buffers():
        if "correction" in name:
            buffer.normal_()
    before.save_pretrained(source)
    model = peers_model(tmp_path, source, Sharing(num_peers=1, trains_shared=True))
    torch.testing.assert_close(model(TOKENS).logits, before(TOKENS).logits)
    result = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "result").eval()
    torch.testing.assert_close(result(TOKENS).logits, before(TOKENS).logits)


def test_a_head_beside_tied_embeddings_is_trained(tmp_path: Path) -> None:
    """transformers ignores ``tie_word_embeddings`` where the weights differ."""
    source = pretrained(tmp_path / "source")
    config = json.loads((source / "config.json").read_text())
    (source / "config.json").write_text(json.dumps(config | {"tie_word_embeddings": True}))
    before = transformers.AutoModelForCausalLM.from_pretrained(source).eval()
    model = peers_model(tmp_path, source)
    torch.testing.assert_close(model(TOKENS).logits, before(TOKENS).logits)


def test_odd_folders_begin_a_run(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    (source / "generation_config.json").write_text(json.dumps({"temperature": 0.6, "top_p": 0.9}))
    (source / "consolidated.safetensors").write_bytes((source / "model.safetensors").read_bytes())
    config = json.loads((source / "config.json").read_text())
    (source / "config.json").write_text(json.dumps(config | {"architectures": ["LlamaModel"]}))
    files = create_run(tmp_path / "run", str(source)).files
    assert "model.safetensors" in files
    assert "consolidated.safetensors" not in files, "the same weights once more"


def test_weights_that_can_hold_code_are_refused(tmp_path: Path) -> None:
    source = pretrained(tmp_path / "source")
    (source / "model.safetensors").rename(source / "pytorch_model.bin")
    with pytest.raises(ConfigError, match="no weights in safetensors"):
        create_run(tmp_path / "run", str(source))
