"""The trainer's side computes on an accelerator what it computes on the CPU."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from decentra.deltas.fragments.layout import build_layout
from decentra.ipc.messages import Transfer
from decentra.models.adapters import add_adapters, make_lora_config
from decentra.models.building import CPU, build_meta_model
from decentra.models.evaluate import evaluate
from decentra.models.generate import generate
from decentra.models.moe.experts import named_projections
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.moe.grouped import Grouping, Loop, Stack, Tiles, usable_groupings
from decentra.models.moe.packing import pack_fragment
from decentra.models.scratch import build_model, make_config
from decentra.models.sharing.changes import NUM_COMPARED_VALUES, portable_sample
from decentra.models.sharing.shared import SharedModel
from decentra.models.sharing.tensors import shared_tensors
from decentra.runs.loading import load_base, load_for_inference
from decentra.runtime.ranks import Ranks
from tests.support.compiled import ModelPair
from tests.support.mixtures import grouped_linear, save_mixture
from tests.support.trainers import tiny_scratch_run, trainer_alone
from tests.support.training import backward

pytestmark = pytest.mark.gpu

# With every expert chosen, rounding cannot send a token to another one.
CONFIG = {"num_hidden_layers": 2, "hidden_size": 64, "num_experts": 2}
TOKENS_BT1 = torch.randint(256, (4, 9), generator=torch.Generator().manual_seed(0))
STORAGES = [
    FrozenStorage(32),
    FrozenStorage(16),
    FrozenStorage(8),
    FrozenStorage(4),
    FrozenStorage(4, is_offloaded=True),
]


def name_of(storage: FrozenStorage) -> str:
    return f"{storage.bits}{'-offloaded' if storage.is_offloaded else ''}"


def mixture(device: torch.device, storage: FrozenStorage = STORAGES[0]) -> Any:
    return build_model(make_config(CONFIG), 0, storage, device)


def flat(tensors: Any) -> Tensor:
    return torch.cat([tensor.detach().flatten().cpu().float() for tensor in tensors])


def gradients_of(model: Any) -> Tensor:
    return flat(each.grad for each in model.parameters() if each.grad is not None)


def assert_as_on_cpu(
    compute: Callable[[torch.device], Tensor], device: torch.device, tolerance: float = 1e-2
) -> None:
    """Compares lengths, because single values may differ by the rounding of other kernels."""
    expected = compute(CPU)
    assert expected.norm() > 0
    assert (compute(device) - expected).norm() <= tolerance * expected.norm()


def test_a_tensor_in_the_wrong_place_fails(device: torch.device) -> None:
    model = mixture(device)
    model(TOKENS_BT1.to(device))
    model.model.norm.cpu()
    with pytest.raises(RuntimeError, match="device"):
        model(TOKENS_BT1.to(device))
    with pytest.raises(RuntimeError, match=r"device|Placeholder"):
        mixture(device)(TOKENS_BT1)
    with pytest.raises(TypeError, match="numpy"):
        TOKENS_BT1.to(device).numpy()


def test_the_toy_device_refuses_what_mps_lacks(device: torch.device) -> None:
    if device.type != "toy":
        pytest.skip("this tests the simulated accelerator")
    values = torch.eye(2, device=device)
    with pytest.raises(NotImplementedError, match="mode"):
        values.mode()
    with pytest.raises(NotImplementedError, match="ndtri"):  # a structured operator
        torch.special.ndtri(values)
    for dtype in (torch.float64, torch.complex128, torch.float8_e4m3fn):
        with pytest.raises(TypeError, match="has no"):
            values.to(dtype)


def test_a_sample_does_not_depend_on_the_device_or_the_strides(device: torch.device) -> None:
    values = torch.arange(120.0).view(2, 3, 4, 5)
    strided = values.to(device).contiguous(memory_format=torch.channels_last)
    assert portable_sample(strided) == portable_sample(values.flatten())
    assert len(set(portable_sample(strided))) == NUM_COMPARED_VALUES


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("storage", STORAGES[1:], ids=name_of)
def test_snapshots_and_changes_move_the_same_values(
    storage: FrozenStorage, dtype: torch.dtype, device: torch.device
) -> None:
    """Expert 0 is this peer's, and expert 1 is another's."""

    def exchange(on: torch.device) -> Tensor:
        module = mixture(on, storage)
        module.lm_head.to(dtype)
        model = SharedModel(module, shared_tensors(module))
        layout = build_layout((name, shared.shape) for name, shared in model.shared.items())
        sizes = [fragment.num_elements for fragment in layout.fragments]
        vectors = torch.zeros(layout.num_elements).split(sizes)
        model.attach(layout.fragments, vectors)
        foreign_names = [name for name in model.shared if ".experts.1." in name]
        model.stop_training(foreign_names)

        generator = torch.Generator().manual_seed(0)
        results = []
        for fragment, vector_N in zip(layout.fragments, vectors, strict=True):
            transfers: list[Transfer] = ["load", "shift", "swap", "snapshot"]
            if fragment.slots[0].name in foreign_names:
                transfers = ["load-packed" if model.packed_bits else "load"]
            for transfer in transfers:
                vector_N.normal_(generator=generator)
                if transfer == "load-packed":
                    packed_W = pack_fragment(fragment, vector_N.clone(), model.packed_bits)
                    vector_N[: len(packed_W)] = packed_W
                model.transfer(transfer, fragment.id, Ranks())
                if transfer in ("swap", "snapshot"):
                    results.append(vector_N.clone())
        return flat([*results, *module.parameters()])

    assert_as_on_cpu(exchange, device, tolerance=0.0)


@pytest.mark.parametrize("storage", STORAGES, ids=name_of)
def test_gradients_pass_frozen_experts(storage: FrozenStorage, device: torch.device) -> None:
    def gradients(on: torch.device) -> Tensor:
        model = mixture(on, storage).train()
        backward(model, TOKENS_BT1.to(on))
        return gradients_of(model)

    assert_as_on_cpu(gradients, device)


@pytest.mark.parametrize("storage", STORAGES[-2:], ids=name_of)
def test_own_and_frozen_experts_in_16_bits(storage: FrozenStorage, device: torch.device) -> None:
    """On a GPU that has the grouped kernel, this is the test that takes it."""

    def gradients(on: torch.device) -> Tensor:
        model = build_model(make_config(CONFIG | {"num_hidden_layers": 4}), 0, storage, on).train()
        for projection in named_projections(model).values():
            if projection.copy.number == 1:
                projection.unfreeze()
        for _ in range(2):
            with torch.autocast(on.type, torch.bfloat16, enabled=on != CPU):
                loss = model(TOKENS_BT1.to(on), labels=TOKENS_BT1.to(on), use_cache=False).loss
            loss.backward()
        return gradients_of(model)

    assert_as_on_cpu(gradients, device, tolerance=0.05)


def test_an_expert_without_rows_has_a_gradient_of_zero(device: torch.device) -> None:
    x_SI = torch.ones(16, 8, dtype=torch.bfloat16, device=device)
    exact = {number: torch.ones(8, 8, device=device, requires_grad=True) for number in range(3)}
    expert_S = torch.tensor([0] * 5 + [2] * 11).to(device)
    for grouping in usable_groupings(device, x_SI.dtype, [8]):
        y_SO = grouped_linear(grouping, x_SI, expert_S, Stack(3, (8, 8), exact))
        gradients = torch.autograd.grad(y_SO.sum(), list(exact.values()))
        assert [gradient.cpu().unique().tolist() for gradient in gradients] == [[5], [0], [11]]


@pytest.mark.parametrize("grouping", [Loop, Tiles, None])
@pytest.mark.parametrize(
    ("storage", "is_checkpointed"), [(STORAGES[1], False), (STORAGES[-1], True)], ids=["16", "4"]
)
def test_compiled_steps_equal_uncompiled_steps_in_16_bits(
    grouping: type[Grouping] | None,
    storage: FrozenStorage,
    is_checkpointed: bool,
    device: torch.device,
    half: torch.dtype,
) -> None:
    if device.type != "cuda":
        pytest.skip("only CUDA compiles by default")
    pair = ModelPair(lambda: mixture(device, storage), "inductor", grouping, is_checkpointed)
    with torch.autocast(device.type, half):
        pair.assert_same_steps(tolerance=0.03, num_graphs=3)


def test_pretraining_steps_in_16_bits(
    device: torch.device, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = tiny_scratch_run(tmp_path)

    def losses(on: torch.device) -> Tensor:
        monkeypatch.setenv("ACCELERATE_TORCH_DEVICE", str(on))  # the simulated device sets it
        arguments = {"max_steps": 4, "logging_steps": 1, "activation_checkpointing": True}
        trainer = trainer_alone(run, device=on.type, **arguments)
        trainer.train()
        assert trainer.model.device.type == on.type
        return torch.tensor([entry["loss"] for entry in trainer.state.log_history[:4]]).diff()

    assert_as_on_cpu(losses, device, tolerance=0.1)


@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss", "deepseek_v3"])
def test_adapters_get_gradients_also_for_experts_without_tokens(
    family: str, device: torch.device, tmp_path: Path
) -> None:
    folder = save_mixture(tmp_path, family)

    def gradients(on: torch.device) -> Tensor:
        model = load_base(folder, FrozenStorage(8), device=on)
        add_adapters(model, make_lora_config(build_meta_model(model.config), 4, with_dense=True))
        model(TOKENS_BT1[:1, :1].to(on)).logits.square().sum().backward()
        assert all(each.grad is not None for each in model.parameters() if each.requires_grad)
        return gradients_of(model)

    assert_as_on_cpu(gradients, device)


def test_evaluation_takes_tokens_from_the_cpu(device: torch.device) -> None:
    def losses(on: torch.device) -> Tensor:
        model = mixture(on)
        tokens_N = TOKENS_BT1.flatten()
        return torch.tensor([evaluate(model, tokens_N, 8)])

    assert_as_on_cpu(losses, device)


def test_a_model_is_loaded_onto_the_device_generates_and_is_saved(
    device: torch.device, tmp_path: Path
) -> None:
    mixture(device).save_pretrained(tmp_path)
    model = load_for_inference(tmp_path)
    assert model.device.type == device.type
    assert not model.use_kernels, "it has fetched code from the Hub"
    assert generate(model, TOKENS_BT1[0], 2, temperature=0.0, top_k=None).shape == (2,)
