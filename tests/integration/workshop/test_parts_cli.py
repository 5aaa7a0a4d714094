"""The model builders' commands on a small byte model, one after the other as a user would; and what
they say to wrong input.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import transformers
from cli_world import decentra

from decentra.config import DataSpec, Manifest, ModelSpec
from decentra.data.domains import embedded_domain
from decentra.data.windows import WindowSource
from decentra.hf.checkpoint import open_checkpoint, save_checkpoint
from decentra.model.decoder import build_model, model_of
from tests.training import train
from tests.unit.tokenizer import saved

DATA = DataSpec(seq_len=64, bytes_per_domain=60_000, held_out_bytes=8192)
DENSE = ModelSpec(
    hidden_size=32,
    num_layers=2,
    num_heads=2,
    num_kv_heads=1,
    head_dim=16,
    expert_hidden_size=64,
    num_experts=1,
    num_experts_per_token=1,
    max_seq_len=128,
)


def ran(*args: str) -> dict[str, object]:
    said = decentra(*args, "--json")
    assert said.code == 0, said.err
    return said.json


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A dense model that has read some prose."""
    torch.set_num_threads(1)
    folder = tmp_path_factory.mktemp("base") / "base"
    model = build_model(DENSE, 1)
    train(model, WindowSource([embedded_domain("prose", DATA).train], 64, 0, "base"), 60, lr=4e-3)
    save_checkpoint(
        folder,
        Manifest(name="base", model=DENSE, data=DATA),
        model.state_dict().items(),
        {"made_by": "a test"},
    )
    return folder


def test_from_a_dense_model_to_experts_and_back(base: Path, tmp_path: Path) -> None:
    moe, big, hf = (str(tmp_path / name) for name in ("moe", "big", "hf"))
    assert ran("model", "verify", str(base))["ok"]
    up = ran("model", "upcycle", str(base), moe, "--experts", "4")
    assert (up["before"], up["after"], up["is_exact"]) == ("dense", "4 experts, 2 per token", True)
    assert ran("model", "eval", moe, "--text", "code")["loss"] == pytest.approx(
        ran("model", "eval", str(base), "--text", "code")["loss"], abs=1e-5
    )
    assert (
        ran(
            "model",
            "upcycle",
            str(base),
            str(tmp_path / "mixed"),
            "--experts",
            "2",
            "--with",
            str(base),
        )["after"]
        == "2 experts, 2 per token"
    )
    assert ran("model", "upcycle", moe, big, "--experts", "8")["after"] == "8 experts, 4 per token"
    assert ran("export", big, hf, "--dtype", "bf16")["kind"] == "8 experts, 4 per token"
    assert json.loads((tmp_path / "hf" / "config.json").read_text())["num_experts"] == 8
    card = (tmp_path / "hf" / "README.md").read_text()
    assert "8 experts of width 64" in card
    assert "upcycle" in card, "where it comes from is on the model card"
    assert ran("model", "import", hf, str(tmp_path / "again"))["kind"] == "8 experts, 4 per token"
    shown = decentra("model", "inspect", moe, "--text", "code", "--text", "prose")
    assert shown.code == 0, shown.err
    assert "max violation" in shown.out


def test_a_short_file_of_ones_own_is_judged_whole_and_the_same_by_both(
    base: Path, tmp_path: Path
) -> None:
    """A tenth of it, which commands that train hold out, is no window."""
    notes = tmp_path / "notes.txt"
    notes.write_bytes(embedded_domain("prose", DATA).held_out[: 6 * DATA.seq_len])
    own = ran("model", "eval", str(base), "--text", f"mine={notes}")
    assert (
        own["loss_per_domain"]
        == ran("model", "inspect", str(base), "--text", f"mine={notes}")["loss_per_domain"]
    )
    assert float(str(own["loss"])) < 5, "it is of the kind that the model has read"
    everything = ran("model", "eval", str(base))["loss_per_domain"]
    assert ran("model", "eval", str(base), "--text", "prose")["loss"] == everything["prose"]  # type: ignore[index]


def test_models_of_other_words_do_not_merge(tmp_path: Path) -> None:
    spec = DENSE.model_copy(update={"vocab_size": 384})
    for name, num_tokens in (("one", 320), ("other", 330)):
        folder = tmp_path / name
        save_checkpoint(
            folder,
            Manifest(name=name, model=spec, data=DATA),
            build_model(spec, 1).state_dict().items(),
            {},
        )
        saved(folder / "tokenizer.json", num_tokens)
        # a stranger's model, whose tokenizer is the file beside it
        (folder / "decentra.json").unlink()
    folders = [str(tmp_path / name) for name in ("out", "one", "other")]
    for command in (("model", "merge", *folders), ("model", "soup", *folders, "--text", "code")):
        said = decentra(*command)
        assert said.code == 2, said.err
        assert "different vocabularies" in said.err
    assert not (tmp_path / "out").exists()


def test_merging(base: Path, tmp_path: Path) -> None:
    models = []
    for number, lr in enumerate((1e-3, 3e-3)):
        with open_checkpoint(base) as opened:
            model = model_of(opened.state(), opened.spec)
        source = WindowSource([embedded_domain("code", DATA).train], 64, number, "merging")
        train(model, source, 15, lr=lr)
        models.append(str(tmp_path / f"m{number}"))
        save_checkpoint(
            Path(models[-1]),
            Manifest(name="m", model=DENSE, data=DATA),
            model.state_dict().items(),
            {},
        )
    assert ran("model", "merge", str(tmp_path / "mean"), *models)["num_models"] == 2
    assert ran(
        "model",
        "merge",
        str(tmp_path / "ties"),
        *models,
        "--method",
        "ties",
        "--base",
        str(base),
        "--density",
        "0.5",
    )["ok"]
    soup = ran("model", "soup", str(tmp_path / "soup"), *models, "--text", "code")
    assert float(str(soup["loss"])) <= min(
        float(t["loss"]) for t in soup["tried"] if t["model"] in soup["ingredients"][:1]
    )  # type: ignore[attr-defined,index,operator]


def test_wrong_input_is_said_in_one_line(base: Path, tmp_path: Path) -> None:
    out, moe = str(tmp_path / "out"), str(tmp_path / "moe")
    ran("model", "upcycle", str(base), moe, "--experts", "3")
    for args, words in (
        (("model", "upcycle", moe, out), ("multiple of the 3",)),
        (
            ("model", "merge", out, str(base), str(base), "--method", "magic"),
            ("expected one of linear",),
        ),
        (("model", "upcycle", str(tmp_path / "none"), out), ("is no folder",)),
        (("model", "merge", out, str(base), moe), ("num_experts", "do not merge")),
        (("model", "merge", out, str(base), str(base), "--method", "ties"), ("--base",)),
        (("model", "merge", out, str(base), str(base), "--weights", "a,b"), ("0.5,0.5",)),
        (("model", "merge", out, str(base)), ("is not merged with anything",)),
        (("model", "merge", str(base), moe, moe), ("nothing is written over",)),
        (("model", "upcycle", str(base), out, "--experts", "5000"), ("num_experts",)),
        (("model", "inspect", moe, "--text", "code", "--text", "code"), ("two texts are called",)),
        (("model", "route", moe, "x"), ("too short",)),
        (("export", moe, out, "--dtype", "int3"), ("int3", "bf16")),
    ):
        decentra(*args).refused(2, *words)
    weights = base.parent / "damaged"
    weights.mkdir()
    for file in base.iterdir():
        (weights / file.name).write_bytes(
            file.read_bytes()[: -1 if file.suffix == ".safetensors" else None]
        )
    decentra("model", "verify", str(weights)).refused(5, "changed or damaged")


def test_one_model_for_smaller_budgets(tmp_path: Path) -> None:
    torch.set_num_threads(1)
    spec = DENSE.model_copy(update={"num_experts": 4, "num_experts_per_token": 2, "elastic": True})
    mine, small, hf = (tmp_path / name for name in ("mine", "small", "hf"))
    save_checkpoint(
        mine,
        Manifest(name="mine", model=spec, data=DATA),
        build_model(spec, 1).state_dict().items(),
        {"made_by": "a test"},
    )
    found = ran("model", "inspect", str(mine), "--text", "prose")
    assert ran("model", "slice", str(mine), str(small), "--layers", "1")["layers"] == 1
    assert (
        ran("model", "inspect", str(small), "--text", "prose")["loss"]
        == found["loss_after_layers"]["1"]
    )  # type: ignore[index]
    decentra("model", "slice", str(mine), str(tmp_path / "none"), "--layers", "3").refused(
        2, "has 2"
    )
    ran("export", str(small), str(hf))
    theirs = transformers.AutoModelForCausalLM.from_pretrained(hf, dtype=torch.float32)
    with open_checkpoint(small) as opened, torch.no_grad():
        ours = build_model(opened.spec, 0)
        ours.load_state_dict(opened.state())
        tokens_BT = torch.randint(0, 256, (2, 30))
        torch.testing.assert_close(
            ours.eval()(tokens_BT).logits_BTV, theirs(tokens_BT).logits, atol=1e-5, rtol=1e-5
        )


def test_a_model_without_a_class_in_transformers_writes_too(tmp_path: Path) -> None:
    """A mixture of experts with the norms of OLMoE and one expert per token, say."""
    spec = DENSE.model_copy(
        update={
            "num_experts": 2,
            "num_experts_per_token": 1,
            "norm_topk_prob": False,
            "qk_norm": "none",
        }
    )
    save_checkpoint(
        tmp_path / "own",
        Manifest(name="own", model=spec, data=DATA),
        build_model(spec, 1).state_dict().items(),
        {},
    )
    assert json.loads((tmp_path / "own" / "config.json").read_text())["model_type"] == "decentra"
    said = [
        ran("generate", str(tmp_path / "own"), "To ", "--num-tokens", "5", *more)["text"]
        for more in ((), ("--seed", "1"), (), ("--temperature", "0"))
    ]
    assert said[0] == said[2] != said[1]
