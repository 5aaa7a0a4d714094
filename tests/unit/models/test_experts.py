"""`Experts` computes what transformers computes, and its results are ordinary files."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

import peft
import pytest
import safetensors.torch
import torch
from bitsandbytes.functional import dequantize_4bit, quantize_4bit
from torch import Tensor
from transformers import AutoModelForCausalLM

from decentra.errors import IntegrityError
from decentra.models import adapters
from decentra.models.building import build_empty, load_tensors, replace_experts
from decentra.models.checkpoints import CheckpointReader, write_model
from decentra.models.experts import named_projections, unfreeze_experts
from decentra.models.frozen import FrozenMatrix, FrozenStorage
from decentra.models.hf.pretrained import build_meta_model
from tests.unit.mixtures import FAMILIES, save_mixture

TOKENS_BT = torch.randint(1, 300, (2, 12), generator=torch.Generator().manual_seed(0))
CPU = torch.device("cpu")


def logits(model: Any) -> Tensor:
    with torch.no_grad():
        return model.eval()(TOKENS_BT, use_cache=False).logits


def load(folder: Path, bits: int = 32) -> Any:
    with CheckpointReader(folder) as files:
        model = build_empty(files.config, FrozenStorage(bits))
        load_tensors(model, files.shapes, files)
    return model


def add_random_adapters(model: Any, *, with_dense: bool = False) -> Any:
    """Returns the configuration of the adapters."""
    config = adapters.make_lora_config(build_meta_model(model.config), 4, with_dense=with_dense)
    adapters.add_adapters(model, config)
    torch.manual_seed(0)
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.2)
    return config


def saved_names(folder: Path) -> set[str]:
    return set(safetensors.torch.load_file(folder / "model.safetensors"))


@pytest.mark.parametrize("family", FAMILIES)
def test_logits_and_gradients_are_those_of_transformers(family: str, tmp_path: Path) -> None:
    base = save_mixture(tmp_path, family)
    reference = AutoModelForCausalLM.from_pretrained(base).eval()
    frozen = load(base).eval()
    trained = deepcopy(reference)
    replace_experts(trained)
    unfreeze_experts(trained)

    for model in (reference, frozen, trained):
        model(TOKENS_BT, labels=TOKENS_BT, use_cache=False).loss.backward()
    expected_gradient = reference.get_input_embeddings().weight.grad
    for ours in (frozen, trained):
        torch.testing.assert_close(logits(ours), logits(reference))
        torch.testing.assert_close(ours.get_input_embeddings().weight.grad, expected_gradient)
    assert all(matrix.weight.grad is None for matrix in named_projections(frozen).values())
    assert all(matrix.weight.grad is not None for matrix in named_projections(trained).values())


@pytest.mark.parametrize("with_dense", [False, True])
@pytest.mark.parametrize("family", FAMILIES)
def test_peft_and_the_merged_folder_compute_what_was_trained(
    family: str,
    with_dense: bool,
    tmp_path: Path,
) -> None:
    base = save_mixture(tmp_path / "base", family)
    ours = load(base)
    base_logits = logits(ours)
    config = add_random_adapters(ours, with_dense=with_dense)
    assert bool(config.target_modules) == with_dense
    assert (logits(ours) - base_logits).abs().max() > 0.01
    with ours.disable_adapter():
        torch.testing.assert_close(logits(ours), base_logits)

    ours.save_pretrained(tmp_path / "adapter")
    plain = AutoModelForCausalLM.from_pretrained(base)
    reference = peft.PeftModel.from_pretrained(plain, tmp_path / "adapter")
    torch.testing.assert_close(logits(reference), logits(ours))

    reloaded = load(base)
    adapters.add_adapters(reloaded, config)
    adapters.load_adapter(reloaded, config, tmp_path / "adapter")
    assert torch.equal(logits(reloaded), logits(ours))

    merged = tmp_path / "merged"
    trained = {name: value.detach() for name, value in ours.named_parameters()}
    with CheckpointReader(base) as files:
        files.config.save_pretrained(merged)
        read = adapters.make_lora_merging_reader(files, trained)
        write_model(merged, files.config, read, named_like=files.weights)
    assert saved_names(merged) == saved_names(base)
    torch.testing.assert_close(logits(AutoModelForCausalLM.from_pretrained(merged)), logits(ours))


def test_a_checkpoint_with_fused_tensors_keeps_their_names(tmp_path: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(save_mixture(tmp_path / "split"))
    model.save_pretrained(tmp_path / "fused", save_original_format=False)
    assert saved_names(tmp_path / "fused") != saved_names(tmp_path / "split")
    torch.testing.assert_close(logits(load(tmp_path / "fused")), logits(model))
    with CheckpointReader(tmp_path / "fused") as files:
        write_model(tmp_path, files.config, files, named_like=files.weights)
    assert saved_names(tmp_path) == saved_names(tmp_path / "fused")


@pytest.mark.parametrize(
    "missing", ["experts.2.up_proj", "experts.3.down_proj", "self_attn.q_proj"]
)
def test_a_missing_tensor_is_an_error(missing: str, tmp_path: Path) -> None:
    file = save_mixture(tmp_path) / "model.safetensors"
    tensors = safetensors.torch.load_file(file)
    remaining = {name: tensor for name, tensor in tensors.items() if missing not in name}
    safetensors.torch.save_file(remaining, file)
    with pytest.raises(IntegrityError, match=r"config\.json"):
        load(tmp_path)


@pytest.mark.parametrize(("bits", "max_error"), [(32, 0.0), (16, 0.003), (8, 0.01), (4, 0.11)])
@pytest.mark.parametrize("is_mapped", [False, True])
def test_a_frozen_matrix_has_the_size_and_error_of_its_bits(
    bits: int,
    max_error: float,
    is_mapped: bool,
    tmp_path: Path,
) -> None:
    torch.manual_seed(0)
    exact = torch.randn(48, 1000)  # the rows end within a block
    exact[7] = 0.0
    storage = FrozenStorage(bits, folder=tmp_path if is_mapped else None)
    matrix = FrozenMatrix((48, 1000), storage, CPU)
    matrix.write(exact[:5], slice(0, 5))
    matrix.write(exact[5:], slice(5, 48))

    unpacked = matrix.unpack(torch.float32, CPU)
    assert (unpacked - exact).norm() <= max_error * exact.norm()
    assert not unpacked[7].any()
    num_bytes = sum(parameter.nbytes for parameter in matrix.parameters())
    assert num_bytes <= 1.2 * exact.numel() * bits / 8
    assert not list(tmp_path.iterdir()), "a killed process must leave no file behind"


def test_four_bits_are_the_nf4_of_bitsandbytes() -> None:
    exact = torch.randn(16, 128, generator=torch.Generator().manual_seed(0))
    matrix = FrozenMatrix((16, 128), FrozenStorage(4), CPU)
    matrix.write(exact)
    expected = dequantize_4bit(*quantize_4bit(exact, quant_type="nf4"))
    assert torch.equal(matrix.unpack(torch.float32, CPU), expected)


def test_a_frozen_product_saves_nothing_for_the_backward_pass() -> None:
    matrix = FrozenMatrix((8, 64), FrozenStorage(4), CPU)
    matrix.write(torch.randn(8, 64))
    x = torch.randn(3, 64, requires_grad=True)
    saved: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: saved[0]):
        y = matrix(x)
    y.sum().backward()
    assert saved == []
    torch.testing.assert_close(x.grad[0], matrix.unpack(torch.float32, CPU).sum(dim=0))


def test_offloaded_experts_stay_on_the_host_when_the_model_moves(tmp_path: Path) -> None:
    with CheckpointReader(save_mixture(tmp_path)) as files:
        model = build_empty(files.config, FrozenStorage(8, is_offloaded=True))
    model.to("meta")
    for projection in named_projections(model).values():
        assert projection.weight.is_meta
        assert projection.frozen.values.is_cpu


def test_a_batch_that_reaches_no_own_expert_still_gives_gradients(tmp_path: Path) -> None:
    model = load(save_mixture(tmp_path))
    add_random_adapters(model)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(".experts.3." in name and name.endswith("lora.B"))
    experts = model.model.layers[0].mlp.experts

    output = experts(torch.randn(5, 64), torch.tensor([[0, 1]] * 5), torch.full((5, 2), 0.5))
    output.sum().backward()

    gradients = [parameter.grad for parameter in experts.parameters() if parameter.requires_grad]
    assert len(gradients) == 2
    assert not any(gradient.any() for gradient in gradients)
