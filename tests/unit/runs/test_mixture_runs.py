"""Runs of pretrained mixtures, from `init` to the written result, without a network."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import peft
import pytest
import safetensors.torch
import torch
import transformers
from torch import Tensor

from decentra.config import Manifest, PeerConfig
from decentra.doctor.forecast import Memory, fit, needs, peer_memory, usual_workload
from decentra.errors import ConfigError
from decentra.hf.pretrained import load_model
from decentra.hf.result import FROZEN
from decentra.recipes import Run, Sharing, create_run
from decentra.runs.create_pretraining import create
from decentra.runs.export_experts import Trained, write_mixture
from decentra.runs.peer_state import expected_share_size, note_share_size
from decentra.runs.run_dir import RunDir
from decentra.runs.weight_average import state_of
from decentra.storage.fragment_store import decode_weights
from tests.unit.mixtures import mixture
from tests.unit.pretrained import SHAPE, pretrained

TOKENS_BT = torch.arange(1, 25).view(2, 12)


def logits(model: Any) -> Tensor:
    with torch.no_grad():
        return model.eval()(input_ids=TOKENS_BT, use_cache=False).logits


def fetched(folder: Path, base: Path, **options: Any) -> Run:
    """Makes a run, and puts its files where a peer has them."""
    manifest = create_run(folder / "run", str(base), **options)
    for name, parts in manifest.files.items():
        file = folder / "peer" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"".join((folder / "run/genesis" / part).read_bytes() for part in parts))
    return Run(folder / "peer", manifest)


def pulled(folder: Path, run: Run, state: dict[str, Tensor], base: Path) -> Path:
    files = {name: (run.folder / name).read_bytes() for name in run.manifest.small_files}
    frozen = run.folder / FROZEN if FROZEN in run.manifest.files else None
    folder.mkdir()
    write_mixture(folder, Trained(run.manifest, files, state, frozen), str(base))
    return folder


def first_weights(folder: Path, manifest: Manifest) -> dict[str, Tensor]:
    layout = RunDir(folder).layout(manifest)
    vectors = {}
    for fragment in layout.fragments:
        data = (folder / "genesis" / manifest.genesis[fragment.id]).read_bytes()
        vectors[fragment.id] = decode_weights(fragment, data)
    return state_of(layout, vectors)


def test_the_adapter_of_a_multimodal_mixture_loads_as_its_card_says(tmp_path: Path) -> None:
    base = pretrained(tmp_path / "base")  # for its tokenizer
    text = SHAPE | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
    text |= {"layer_types": ["full_attention"] * 2, "shared_expert_intermediate_size": 32}
    vision = {"depth": 1, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2}
    config = transformers.Qwen3_5MoeConfig(
        text_config=text, vision_config=vision | {"out_hidden_size": 64}
    )
    transformers.Qwen3_5MoeForConditionalGeneration(config).save_pretrained(base)
    run = fetched(tmp_path, base)
    ours = run.model()
    state = {name: value for name, value in ours.named_parameters() if value.requires_grad}
    for value in state.values():
        torch.nn.init.normal_(value.requires_grad_(False))
    assert (logits(ours) - logits(load_model(base))).abs().max() > 0.01

    ours.save_pretrained(tmp_path / "saved")
    adapter = pulled(tmp_path / "pulled", run, state, base)
    assert "AutoPeftModel.from_pretrained" in (adapter / "README.md").read_text()
    for folder in (adapter, tmp_path / "saved"):
        theirs = peft.AutoPeftModel.from_pretrained(folder)
        torch.testing.assert_close(logits(theirs), logits(ours))


def test_whole_weights_come_back_as_they_were_whatever_the_config_says(tmp_path: Path) -> None:
    """The configuration says fp32 and tied; the file has bf16 and a head of its own."""
    base = mixture(tmp_path / "base", "granitemoe")
    tensors = safetensors.torch.load_file(base / "model.safetensors")
    tensors["lm_head.weight"] = torch.randn_like(tensors["model.embed_tokens.weight"])
    tensors = {name: value.bfloat16() for name, value in tensors.items()}
    safetensors.torch.save_file(tensors, base / "model.safetensors")

    run = fetched(tmp_path, base, is_full=True)
    model = run.model()
    assert model.lm_head.weight is not model.model.embed_tokens.weight
    folder = pulled(tmp_path / "pulled", run, first_weights(tmp_path / "run", run.manifest), base)
    torch.testing.assert_close(
        safetensors.torch.load_file(folder / "model.safetensors"), tensors, rtol=0, atol=0
    )


def test_a_mixture_outside_the_interface_is_not_shared_out_and_init_says_so(tmp_path: Path) -> None:
    base = mixture(tmp_path / "base")
    config = json.loads((base / "config.json").read_text())
    quantized = config | {"quantization_config": {"quant_method": "fp8"}}
    (base / "config.json").write_text(json.dumps(quantized))
    with pytest.raises(ConfigError, match="none to share out: its checkpoint is quantised"):
        create_run(tmp_path / "run", str(base), sharing=Sharing(2))
    with pytest.warns(UserWarning, match="are not shared out"):
        manifest = create_run(tmp_path / "run", str(base))
    assert not manifest.placement.has_fixed_shares


@pytest.fixture(scope="module")
def manifest(tmp_path_factory: pytest.TempPathFactory) -> Manifest:
    folder = tmp_path_factory.mktemp("forecast")
    return create_run(folder / "run", str(mixture(folder / "base")), is_full=True)


def test_memory_and_upload_follow_the_share(manifest: Manifest) -> None:
    one, two, four = (
        needs(manifest, replace(usual_workload(manifest), num_experts=count)) for count in (1, 2, 4)
    )
    assert four["up_bytes_per_round"] == 4 * one["up_bytes_per_round"]
    for_one_more = two["memory_bytes"] - one["memory_bytes"]
    assert for_one_more > 0
    assert four["memory_bytes"] - two["memory_bytes"] == pytest.approx(2 * for_one_more)
    assert one["first_download_bytes"] > 4 * manifest.model.size.logged_experts, "and the dense"


def test_frozen_experts_get_the_most_bits_that_fit_and_leave_a_small_device(
    manifest: Manifest,
) -> None:
    workload = replace(usual_workload(manifest), has_accelerator=True)
    for bits, place in [(16, "device"), (8, "device"), (4, "device"), (16, "host"), (16, "disk")]:
        free = peer_memory(manifest, replace(workload, bits=bits, place=place))
        chosen = fit(manifest, workload, free, None)
        assert (chosen.bits, chosen.place) == (bits, place)
    with pytest.raises(ConfigError, match="--num-experts"):
        fit(manifest, workload, Memory(0, 0), None)


def test_a_peer_that_comes_back_plans_for_the_share_that_it_has(
    manifest: Manifest, tmp_path: Path
) -> None:
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path)) == 1
    note_share_size(tmp_path, 3)
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path)) == 3
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path, num_experts=2)) == 3
    assert expected_share_size(manifest, PeerConfig(dir=tmp_path, num_experts=4)) == 4


@pytest.mark.filterwarnings("ignore:transformers has no balancing loss")
def test_a_run_from_scratch_takes_the_config_that_transformers_wrote(tmp_path: Path) -> None:
    """That of a Mamba hybrid has an infinity in it."""
    config = mixture(tmp_path / "base", "nemotron_h") / "config.json"
    _, manifest = create(tmp_path / "run", None, [], config_file=config)
    assert manifest.model.num_experts == 4
    with pytest.raises(ConfigError, match="did you mean 'hidden_size'"):
        create(tmp_path / "other", None, ["model.config.hiden_size=3"], config_file=config)
