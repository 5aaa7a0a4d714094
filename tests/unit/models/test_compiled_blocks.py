"""A compiled step has the loss and the gradients of an uncompiled one, and compiles only once."""

from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from decentra.models.adapters import add_adapters, make_lora_config
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.moe.grouped import Grouped, Grouping, Loop, Tiles
from decentra.models.scratch import build_model, make_config
from decentra.runs.loading import load_base
from decentra.swarm.counting import TokenCounter
from tests.support.compiled import ModelPair, count_graphs, train_experts
from tests.support.mixtures import FAMILIES, TOKENS_BT, save_mixture
from tests.support.pretrained import SHAPE

pytestmark = pytest.mark.slow

NUM_GRAPHS = 3  # the block, the head with the loss, and the routers' losses


def build(family: str = "qwen3_moe", bits: int = 8) -> Any:
    values = SHAPE | FAMILIES.get(family, {}) | {"model_type": family}
    values |= {"num_experts_per_tok": 2} if family in FAMILIES else {}
    return build_model(make_config(values), 0, FrozenStorage(bits))


@pytest.mark.timeout(600)
def test_inductor_computes_the_same_step() -> None:
    ModelPair(build, "inductor").assert_same_steps(num_graphs=NUM_GRAPHS)


@pytest.mark.parametrize(
    ("grouping", "bits", "is_checkpointed"),
    [(Loop, 4, True), (Tiles, 8, False), (Grouped, 32, True)],
)
def test_each_grouping_is_one_graph_for_all_layers_and_shares(
    grouping: type[Grouping], bits: int, is_checkpointed: bool
) -> None:
    pair = ModelPair(partial(build, bits=bits), "aot_eager", grouping, is_checkpointed)
    pair.assert_same_steps(num_graphs=NUM_GRAPHS)


@pytest.mark.parametrize(
    ("family", "num_graphs"),
    [("granitemoe", 3), ("gpt_oss", 3), ("deepseek_v3", 4), ("llama", 2), ("gemma3_text", 2)],
)
def test_each_kind_of_block_is_one_graph(family: str, num_graphs: int) -> None:
    ModelPair(partial(build, family)).assert_same_steps(num_graphs=num_graphs)


def test_adapters_of_experts_and_attention_are_compiled(tmp_path: Path) -> None:
    folder = save_mixture(tmp_path)

    def build_adapted() -> Any:
        model = load_base(folder, FrozenStorage(4))
        add_adapters(model, make_lora_config(build_meta_model(model.config), 4, with_dense=True))
        return model

    ModelPair(build_adapted, is_checkpointed=True).assert_same_steps(num_graphs=NUM_GRAPHS)


@pytest.mark.parametrize("failing_pass", ["fw_compiler", "bw_compiler"])
def test_a_failed_compilation_is_reported_once_and_training_goes_on(
    failing_pass: str, capfd: pytest.CaptureFixture[str]
) -> None:
    from functorch.compile import nop
    from torch._dynamo.backends.common import aot_autograd

    def fail(*_: Any) -> None:
        raise RuntimeError("no compiler")

    backend = aot_autograd(**{"fw_compiler": nop, "bw_compiler": nop, failing_pass: fail})
    pair = ModelPair(build, backend, is_checkpointed=True)
    pair.assert_same_steps()
    (notice,) = [line for line in capfd.readouterr().err.splitlines() if "uncompiled" in line]
    assert "no compiler" in notice


def test_a_script_can_compile_a_whole_model_with_a_token_counter() -> None:
    torch.compiler.reset()
    original = build()
    model = deepcopy(original)  # must not refer to the original's experts
    train_experts(model, {1})
    for parameter in original.parameters():
        parameter.detach().zero_()
    inputs = {"input_ids": TOKENS_BT, "attention_mask": torch.ones_like(TOKENS_BT).tril(8)}
    expected = model(**inputs, use_cache=False).logits
    counter = TokenCounter()
    model.register_forward_pre_hook(counter, with_kwargs=True)

    num_earlier_graphs = count_graphs()
    compiled = torch.compile(model, fullgraph=True, backend="aot_eager")
    for _ in range(3):
        counter.reset()
        torch.testing.assert_close(compiled(**inputs, use_cache=False).logits, expected)
        assert counter.num_tokens == 19
    assert count_graphs() - num_earlier_graphs <= 2  # before and after the first call
