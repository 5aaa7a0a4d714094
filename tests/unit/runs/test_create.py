"""Initial weights, what is trained and the placement of experts can be chosen independently."""

import json
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

from decentra.errors import ConfigError
from decentra.models.sharing.tensors import shared_tensors
from decentra.modular.convert import upcycle_model
from decentra.runs.creating.adapter_settings import default_rank
from decentra.runs.creating.defaults import Task
from decentra.runs.creating.planning import make_request
from decentra.runs.creating.recipe import Lora, Sharing, create_run
from decentra.runs.run_dir import RunDir
from tests.support.in_process import decentra
from tests.support.pretrained import TEMPLATE, pretrained
from tests.support.runs import scratch_run
from tests.support.tiny import CONFIG, DENSE_CONFIG
from tests.support.tokenizer import save_tokenizer
from tests.support.without_host import (
    export,
    fetch,
    finetuning_run,
    initial_state,
    merge,
    random_state,
)

TOKENS_BT = torch.arange(1, 25).view(2, 12)


def assert_same_logits(first: Any, second: Any) -> None:
    with torch.no_grad():
        logits = [model.eval()(input_ids=TOKENS_BT).logits for model in (first, second)]
    torch.testing.assert_close(*logits, atol=1e-4, rtol=1e-3)


@pytest.fixture(scope="module")
def bases(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the chat model "dense", and with the "mixture" that was upcycled from it."""
    root = tmp_path_factory.mktemp("bases")
    upcycle_model(pretrained(root / "dense"), root / "mixture", num_experts=4)
    return root


@pytest.mark.slow
@pytest.mark.parametrize("config", [CONFIG, DENSE_CONFIG], ids=["mixture", "dense"])
@pytest.mark.filterwarnings("ignore:the model has 128 positions")
def test_a_model_from_scratch_is_an_ordinary_one(config: dict[str, Any], tmp_path: Path) -> None:
    run, _ = scratch_run(tmp_path / "run", [f"model.config={json.dumps(config)}"])
    folder = export(run, initial_state(run))
    exported = AutoModelForCausalLM.from_pretrained(folder)
    assert_same_logits(fetch(run).model(), exported)

    text = "Gr\u00fc\u00dfe , \u00ff\x00\u4f60\n"
    for tokenizer in (fetch(run).tokenizer(), AutoTokenizer.from_pretrained(folder)):
        assert tokenizer.encode(text) == list(text.encode())
        assert exported.generation_config.eos_token_id == [tokenizer.eos_token_id] == [255]
    with pytest.warns(UserWarning, match="no chat template"):
        assert create_run(tmp_path / "tuning", str(folder)).is_adapter


def test_a_given_tokenizer_gets_the_models_eos_token(tmp_path: Path) -> None:
    file = save_tokenizer(tmp_path / "mine.json")
    run, _ = scratch_run(tmp_path / "run", ["model.config.eos_token_id=1"], tokenizer=file)
    assert fetch(run).tokenizer().eos_token_id == 1
    with pytest.raises(ConfigError, match="special tokens"):
        scratch_run(tmp_path / "other", ["model.config.eos_token_id=99"], tokenizer=file)


@pytest.mark.slow
def test_a_tokenizer_can_be_taken_from_a_model(bases: Path, tmp_path: Path) -> None:
    run, _ = scratch_run(tmp_path / "run", tokenizer=bases / "dense")
    tokenizer = fetch(run).tokenizer()
    assert tokenizer.eos_token == AutoTokenizer.from_pretrained(bases / "dense").eos_token
    assert tokenizer.chat_template == TEMPLATE


def test_an_upcycled_model_is_fine_tuned_or_pretrained_further(bases: Path, tmp_path: Path) -> None:
    tuning = fetch(finetuning_run(tmp_path, bases / "mixture"))
    assert tuning.manifest.placement.has_fixed_shares
    assert tuning.tokenizer().chat_template == TEMPLATE

    movable = Sharing(placement="movable")
    further = create_run(tmp_path / "more", str(bases / "mixture"), is_full=True, sharing=movable)
    assert not further.placement.has_fixed_shares
    assert further.model.size.trainable_dense == further.model.size.dense_parameters


def test_options_replace_the_shares_and_the_model_in_a_file(bases: Path, tmp_path: Path) -> None:
    rules = tmp_path / "rules.toml"
    rules.write_text("[placement]\nnum_shares = 4\n[model.config]\nhidden_size = 8\n")
    run = finetuning_run(tmp_path, bases / "mixture", rules=rules, sharing=Sharing(num_peers=2))
    assert run.manifest().placement.num_shares == 2


def test_each_source_of_rules_overrides_the_one_before(bases: Path, tmp_path: Path) -> None:
    rules = tmp_path / "rules.toml"
    rules.write_text("[sft]\nlearning_rate = 0.1\nweight_decay = 0.1\nmax_grad_norm = 0.1\n")
    manifest = create_run(
        tmp_path / "run",
        str(bases / "dense"),
        rules=rules,
        arguments={"weight_decay": 0.2, "max_grad_norm": 0.2},
        settings={"sft": {"max_grad_norm": 0.3}},
    )
    expected = {"learning_rate": 0.1, "weight_decay": 0.2, "max_grad_norm": 0.3}
    assert expected.items() <= manifest.sft.items()
    assert manifest.outer.optimizer == "whitened_sum", "a file leaves the other defaults"

    again = create_run(tmp_path / "again", str(bases / "dense"), rules=tmp_path / "run/run.toml")
    assert again.model_copy(update={"nonce": manifest.nonce}) == manifest


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("base", "targets"),
    [("dense", "q_proj,mlp.up_proj"), ("mixture", "down_proj"), ("mixture", "gate_up_proj,v_proj")],
)
def test_an_adapter_has_the_chosen_rank_and_targets(
    base: str, targets: str, bases: Path, tmp_path: Path
) -> None:
    run = RunDir(tmp_path / "run")
    options = ["--lora-rank", "3", "--lora-targets", targets, "--json"]
    result = decentra("init", str(run.root), "--model", str(bases / base), *options)
    assert result.code == 0, result.err
    state = random_state(run)
    assert {min(tensor.shape) for tensor in state.values()} == {3}
    layers = {name.partition(".lora")[0].rpartition(".")[2] for name in state}
    assert layers == {target.rpartition(".")[2] for target in targets.split(",")}

    model = fetch(run).model()
    for name, shared in shared_tensors(model).items():
        shared.tensor.data.copy_(state[name])
    adapter = export(run, state, bases / base)
    assert_same_logits(model, peft.AutoPeftModelForCausalLM.from_pretrained(adapter))
    assert_same_logits(model, AutoModelForCausalLM.from_pretrained(merge(run, state, bases / base)))


@pytest.mark.parametrize(
    ("base", "options", "message"),
    [
        ("dense", {"lora": Lora(5000)}, "expected 1 to 1024"),
        ("dense", {"lora": Lora(4, ("q_proj", "qkv"))}, "got 'qkv'; choose from down_proj"),
        ("dense", {"lora": Lora(4), "is_full": True}, "without --full"),
        ("dense", {"sharing": Sharing(placement="movable")}, "it is dense"),
        ("dense", {"settings": {"kind": "custom"}}, "is computed"),
        ("dense", {"settings": {"sft": 3}}, "expected a table"),
        ("mixture", {"lora": Lora(4, ("q_proj",))}, "at least one expert projection"),
    ],
)
def test_choices_that_do_not_fit_are_refused(
    base: str, options: dict[str, Any], message: str, bases: Path, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=message):
        finetuning_run(tmp_path, bases / base, **options)
    assert not (tmp_path / "run").exists()


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("uplink", "stop", "rank"),
    [
        ("20mbit", {"epochs": 3}, 4),
        ("50mbit", {"epochs": 3}, 8),
        ("50mbit", {"epochs": 3, "peers": 10}, 4),
        ("20mbit", {"epochs": 3, "rounds": 20}, 8),
        ("20mbit", {"rounds": 20}, 16),
    ],
)
def test_the_rank_for_a_7b_model_follows_its_transfers(
    uplink: str, stop: dict[str, int], rank: int
) -> None:
    mode = "sync" if "epochs" in stop else "async"
    request = make_request(
        Task.ADAPTER, mode, {"name": "a", "rounds": {"up": uplink}, "stop": stop}
    )
    assert default_rank(LlamaConfig(), (), request.checked) == rank
