"""Runs of pretrained mixtures, from `init` to the written result, without a network."""

import json
import re
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Any

import peft
import pytest
import safetensors.torch
import torch
import transformers
from torch import Tensor

from decentra.cli.requirements import describe_requirements
from decentra.config import Manifest, PeerConfig, bytes_per_s
from decentra.devices.footprint import Place, Workload, default_workload, peer_memory
from decentra.devices.forecast import forecast_resources
from decentra.devices.plan import (
    USABLE_DEVICE_FRACTION,
    Machine,
    PlanRequest,
    fitting_share,
    plan_device,
)
from decentra.errors import ConfigError
from decentra.models.hf.pretrained import load_model
from decentra.runs.creating.adapter_settings import TRANSFER_BUDGET_S
from decentra.runs.creating.recipe import Sharing, create_run
from decentra.runs.creating.shares import upload_s
from decentra.runs.peer_state import expected_share_size, save_share_size
from decentra.runtime.devices import Accelerator
from decentra.runtime.units import format_bytes
from tests.support.mixtures import save_mixture
from tests.support.pretrained import SHAPE, pretrained
from tests.support.runs import scratch_run
from tests.support.without_host import export, fetch, finetuning_run, initial_state

TOKENS_BT = torch.arange(1, 25).view(2, 12)


def logits(model: Any) -> Tensor:
    with torch.no_grad():
        return model.eval()(input_ids=TOKENS_BT, use_cache=False).logits


@pytest.mark.slow
def test_the_adapter_of_a_multimodal_mixture_loads_as_its_card_says(tmp_path: Path) -> None:
    base = pretrained(tmp_path / "base")  # for its tokenizer
    text = SHAPE | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
    text |= {"layer_types": ["full_attention"] * 2, "shared_expert_intermediate_size": 32}
    vision = {"depth": 1, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2}
    config = transformers.Qwen3_5MoeConfig(
        text_config=text, vision_config=vision | {"out_hidden_size": 64}
    )
    transformers.Qwen3_5MoeForConditionalGeneration(config).save_pretrained(base)
    run = finetuning_run(tmp_path, base)
    ours = fetch(run).model()
    state = {name: value for name, value in ours.named_parameters() if value.requires_grad}
    for value in state.values():
        torch.nn.init.normal_(value.requires_grad_(False))
    assert (logits(ours) - logits(load_model(base))).abs().max() > 0.01

    ours.save_pretrained(tmp_path / "saved")
    adapter = export(run, state, base)
    assert "AutoPeftModel.from_pretrained" in (adapter / "README.md").read_text()
    for folder in (adapter, tmp_path / "saved"):
        theirs = peft.AutoPeftModel.from_pretrained(folder)
        torch.testing.assert_close(logits(theirs), logits(ours))


def test_a_checkpoint_is_exported_in_its_own_format_whatever_its_config_says(
    tmp_path: Path,
) -> None:
    """The configuration says fp32 and tied; the file has bf16 and a head of its own."""
    base = save_mixture(tmp_path / "base", "granitemoe")
    tensors = safetensors.torch.load_file(base / "model.safetensors")
    tensors["lm_head.weight"] = torch.randn_like(tensors["model.embed_tokens.weight"])
    tensors = {name: value.bfloat16() for name, value in tensors.items()}
    safetensors.torch.save_file(tensors, base / "model.safetensors")

    run = finetuning_run(tmp_path, base, is_full=True)
    model = fetch(run).model()
    assert model.lm_head.weight is not model.model.embed_tokens.weight
    folder = export(run, initial_state(run), base)
    exported_tensors = safetensors.torch.load_file(folder / "model.safetensors")
    torch.testing.assert_close(exported_tensors, tensors, rtol=0, atol=0, check_dtype=False)


def test_a_mixture_of_bitsandbytes_is_fine_tuned_like_a_dense_model_with_a_warning(
    tmp_path: Path,
) -> None:
    base = save_mixture(tmp_path / "base")
    config = json.loads((base / "config.json").read_text())
    quantization = {"quant_method": "bitsandbytes", "load_in_4bit": True}
    quantized = config | {"quantization_config": quantization}
    (base / "config.json").write_text(json.dumps(quantized))
    with pytest.raises(
        ConfigError, match="no experts that can be split: its checkpoint is quantized"
    ):
        create_run(tmp_path / "run", str(base), sharing=Sharing(2, num_experts=2))
    with pytest.warns(UserWarning, match="are not split among peers"):
        manifest = create_run(tmp_path / "run", str(base))
    assert not manifest.has_experts
    assert not manifest.placement.has_fixed_shares


@pytest.fixture(scope="module")
def manifest(tmp_path_factory: pytest.TempPathFactory) -> Manifest:
    folder = tmp_path_factory.mktemp("forecast")
    base = save_mixture(folder / "base", num_hidden_layers=6)  # a device holds two offloaded ones
    return create_run(folder / "run", str(base), is_full=True)


def test_memory_and_upload_grow_linearly_with_the_share(manifest: Manifest) -> None:
    by_share = {}
    for num_experts in (1, 2, 3):
        workload = replace(default_workload(manifest), num_experts=num_experts)
        by_share[num_experts] = forecast_resources(manifest, workload)

    assert by_share[3]["up_bytes_per_round"] == 3 * by_share[1]["up_bytes_per_round"]
    bytes_per_expert = by_share[2]["memory_bytes"] - by_share[1]["memory_bytes"]
    assert bytes_per_expert > 0
    growth_bytes = by_share[3]["memory_bytes"] - by_share[1]["memory_bytes"]
    assert growth_bytes == pytest.approx(2 * bytes_per_expert)
    # The first download also includes the frozen dense parameters.
    assert by_share[1]["late_download_bytes"] > 4 * manifest.model.size.trainable_experts


def test_show_names_the_larger_download_of_a_late_peer(manifest: Manifest) -> None:
    assert "joins" not in describe_requirements(manifest)["first download"]
    model = manifest.model.model_copy(update={"has_new_adapter": True})
    manifest = manifest.model_copy(update={"model": model})
    late = format_bytes(forecast_resources(manifest)["late_download_bytes"])
    assert (
        f"up to {late} for a peer that joins" in describe_requirements(manifest)["first download"]
    )


def test_frozen_experts_lose_bits_before_they_leave_the_device(
    manifest: Manifest,
) -> None:
    request = PlanRequest(batch_size=1, is_checkpointed=True)
    workload = Workload(manifest.experts_per_peer, 1024, is_checkpointed=True, has_accelerator=True)
    for bits, place in [(16, "device"), (8, "device"), (8, "host"), (8, "disk")]:
        need = peer_memory(manifest, replace(workload, bits=bits, place=place))
        gpu = Accelerator("cuda:0", "GPU", ceil(need.device_bytes / USABLE_DEVICE_FRACTION))
        chosen = plan_device(Machine(ceil(need.host_bytes), (gpu,)), manifest, request).workload
        assert (chosen.bits, chosen.place) == (bits, place)
    with pytest.raises(ConfigError, match="--num-experts"):
        plan_device(Machine(0), manifest, request)


def test_a_share_of_adapters_is_as_large_as_the_uplink_allows(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = str(save_mixture(tmp_path / "base"))
    many_rounds = {"stop": {"rounds": 1000}}  # so that a tiny model needs a usual link
    fast = create_run(tmp_path / "fast", base, settings=many_rounds)
    assert fast.experts_per_peer == 4
    assert re.search(r"all 4 experts.*10mbit.*pull --without", capsys.readouterr().err)

    for share, is_overlapping in ((3, True), (1, False)):
        between_s = (upload_s(fast, share) + upload_s(fast, share + 1)) / 2
        bits_per_s = 8 * bytes_per_s(fast.rounds.up) * between_s / TRANSFER_BUDGET_S
        settings = many_rounds | {"rounds": {"up": f"{bits_per_s / 1000:.3f}kbit"}}
        assert create_run(tmp_path / str(share), base, settings=settings).experts_per_peer == share
        message = capsys.readouterr().err
        assert f"{share} of 4 experts" in message
        assert ("pull --without" in message) == is_overlapping


@pytest.mark.parametrize(
    "options",
    [
        {"sharing": Sharing(trains_dense=False)},
        {"settings": {"mode": "async"}},
        {"settings": {"placement": {"experts_per_peer": 1}}},
        {"is_full": True},
    ],
    ids=["no-shared", "async", "chosen", "full"],
)
def test_other_fine_tuning_has_one_owner_for_each_expert(
    tmp_path: Path, options: dict[str, Any]
) -> None:
    base = save_mixture(tmp_path / "base")
    assert create_run(tmp_path / "run", str(base), **options).experts_per_peer == 1


def test_a_peer_takes_fewer_experts_rather_than_offload_but_at_least_an_even_share(
    tmp_path: Path,
) -> None:
    base = save_mixture(tmp_path / "base", num_hidden_layers=6)
    manifest = create_run(tmp_path / "run", str(base), sharing=Sharing(num_peers=2))
    request = PlanRequest(batch_size=1, length=8, is_checkpointed=True)

    def share_with_room_for(num_experts: int, place: Place = "device", bits: int | None = 4) -> int:
        workload = Workload(num_experts, 8, 4, place, is_checkpointed=True, has_accelerator=True)
        need = peer_memory(manifest, workload)
        gpu = Accelerator("cuda:0", "GPU", ceil(need.device_bytes / USABLE_DEVICE_FRACTION))
        return fitting_share(Machine(1 << 40, (gpu,)), manifest, replace(request, bits=bits))

    assert [share_with_room_for(size) for size in (4, 3, 2)] == [4, 3, 2]
    assert share_with_room_for(4, bits=None) == 2, "fewer experts in 8 bits come first"
    assert share_with_room_for(2, "host") == 2
    assert share_with_room_for(1, "host") == 4  # nothing fits, and the plan says so


def test_the_sizes_of_a_share_are_those_of_whole_groups() -> None:
    manifest = Manifest(name="a", model={"num_experts": 64}, placement={"num_shares": 3})
    assert manifest.share_sizes(21, 27) == [21, 22, 24, 26, 27]


def test_a_returning_peer_plans_for_the_share_that_it_owns(
    manifest: Manifest, tmp_path: Path
) -> None:
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path)) == 1
    save_share_size(tmp_path, 3)
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path)) == 3
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path, num_experts=2)) == 3
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path, num_experts=4)) == 4


def test_a_run_from_scratch_takes_the_config_that_transformers_wrote(tmp_path: Path) -> None:
    """The configuration of a Mamba hybrid contains an infinity."""
    config = save_mixture(tmp_path / "base", "nemotron_h") / "config.json"
    _, manifest = scratch_run(tmp_path / "run", [], config_file=config)
    assert manifest.model.num_experts == 4
    with pytest.raises(ConfigError, match="did you mean 'hidden_size'"):
        scratch_run(tmp_path / "other", ["model.config.hiden_size=3"], config_file=config)


def test_an_adapter_run_accepts_nulls_for_its_shares_and_rounds(tmp_path: Path) -> None:
    base = str(save_mixture(tmp_path / "base"))
    default = create_run(tmp_path / "run", base, dry_run=True)
    settings = {"placement": {"num_shares": None}, "stop": {"rounds": None}}
    manifest = create_run(tmp_path / "run", base, settings=settings, dry_run=True)
    assert not manifest.placement.has_fixed_shares
    assert (manifest.stop, manifest.inner_lr) == (default.stop, default.inner_lr)
