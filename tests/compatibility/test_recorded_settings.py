"""A change of the defaults changes no existing run."""

import json
from pathlib import Path

import pytest

from decentra.config import Manifest, manifest_from_bytes, merge_settings
from decentra.config.formats import IMPLIED
from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import fingerprint
from decentra.deltas.fragments.layout import build_layout
from decentra.ids import compute_digest
from decentra.runs.creating import defaults
from decentra.runs.creating.recipe import create_run
from decentra.runs.run_dir import RunDir
from tests.compatibility.releases import open_example
from tests.support.pretrained import pretrained


def resolved(manifest: Manifest) -> dict[str, object]:
    return {
        "decay": resolve(manifest).stages.first.lr_decay,
        "floor": manifest.inner.floor_fraction,
        "min_epoch_steps": manifest.inner.min_epoch_steps,
        "codec": manifest.codec_name,
        "rounds": manifest.stop.num_sync_rounds,
        "batch_size": manifest.batch_size,
        "weight_decay": manifest.sft_arguments["weight_decay"],
    }


@pytest.fixture
def other_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    changes = {
        "sft": {"per_device_train_batch_size": 3, "weight_decay": 0.5},
        "inner": {"lr_decay": 0.7, "lr_floor": 0.01, "min_epoch_steps": 2},
        "stop": {"rounds": 7},
    }
    presets = {kind: merge_settings(preset, changes) for kind, preset in defaults.PRESETS.items()}
    monkeypatch.setattr(defaults, "PRESETS", presets)


@pytest.mark.usefixtures("other_defaults")
@pytest.mark.parametrize("run_format", [11, 13])
def test_a_released_format_keeps_the_values_that_it_implied(
    run_format: int, tmp_path: Path
) -> None:
    open_example(run_format, "adapter", tmp_path)
    fields = json.loads((tmp_path / "run/manifest.json").read_bytes())
    fields |= {"sft": {"learning_rate": 0.001}, "codec": {}, "stop": {"epochs": 1}}
    manifest = manifest_from_bytes(json.dumps(fields).encode())
    assert manifest.max_length == 1024
    assert resolved(manifest) == {
        "decay": 0.25,
        "floor": 0.1,
        "min_epoch_steps": 15,
        "codec": "int2",
        "rounds": 20,
        "batch_size": 8,
        "weight_decay": 0.0,
    }
    as_async = fields | {"mode": "async", "stop": {}, "inner": {}}
    assert manifest_from_bytes(json.dumps(as_async).encode()).codec_name == "topk256"


def test_a_new_run_records_the_defaults_of_its_day(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    base = str(pretrained(tmp_path / "base"))
    create_run(tmp_path / "earlier", base, is_full=True)
    earlier = resolved(RunDir(tmp_path / "earlier").manifest())
    request.getfixturevalue("other_defaults")
    create_run(tmp_path / "later", base, is_full=True)

    later = RunDir(tmp_path / "later").manifest()
    assert resolved(RunDir(tmp_path / "earlier").manifest()) == earlier
    unchanged = {key for key in earlier if resolved(later)[key] == earlier[key]}
    assert unchanged == {"codec"}
    assert later.codec.name is not None
    assert later.sft.keys() >= IMPLIED.sft.keys()


@pytest.mark.parametrize(
    ("width", "num_layers", "digest"),
    [(256, 4, "cd7dbbe525cb"), (1024, 24, "837971765b1b"), (4096, 80, "7c6456a3b4d0")],
)
def test_a_model_is_cut_into_the_same_fragments(width: int, num_layers: int, digest: str) -> None:
    """Each machine computes the fragments from the shapes, so the rule is part of every format.

    Commit 0c571db1 computed the digests.
    """
    shapes = [("model.embed_tokens.weight", (50_000, width))]
    for layer in (f"model.layers.{number}" for number in range(num_layers)):
        shapes += [(f"{layer}.self_attn.q_proj.weight", (width, width))]
        shapes += [(f"{layer}.input_layernorm.weight", (width,))]
        shapes += [(f"{layer}.mlp.gate.weight", (40, width))]
        shapes += [
            (f"{layer}.mlp.experts.{n}.up_proj.weight", (width // 4, width)) for n in range(40)
        ]
    manifest = Manifest(name="cut", model={"num_experts": 40}, placement={"experts_per_peer": 12})
    layout = build_layout(shapes, groups=manifest.expert_groups())
    assert compute_digest(b"".join(map(fingerprint, layout.fragments)))[:12] == digest
