"""The model builders' commands on a small byte model, one after the other as a user would; and what
they say to wrong input.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from cli_world import decentra

from decentra.config import DataSpec, TrainSpec
from decentra.data.domains import embedded_domain
from decentra.data.windows import WindowSource
from decentra.models.ensemble import PEERS
from decentra.models.folder import open_checkpoint
from decentra.tools.evaluate import model_of
from tests.training import train
from tests.unit.mixtures import FAMILIES, mixture
from tests.unit.tiny import DENSE_CONFIG, save_model, tiny_model
from tests.unit.tokenizer import saved

DATA = DataSpec(seq_len=64, bytes_per_domain=60_000, held_out_bytes=8192)


def ran(*args: str) -> dict[str, Any]:
    said = decentra(*args, "--json")
    assert said.code == 0, said.err
    return said.json


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A dense model that has read some prose."""
    torch.set_num_threads(1)
    folder = tmp_path_factory.mktemp("base") / "base"
    model = tiny_model(DENSE_CONFIG, 1)
    train(model, WindowSource([embedded_domain("prose", DATA).train], 64, 0, "base"), 60, lr=4e-3)
    return save_model(folder, model, data=DATA)


def test_from_a_dense_model_to_experts(base: Path, tmp_path: Path) -> None:
    moe = str(tmp_path / "moe")
    big = str(tmp_path / "big")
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
    assert "upcycle, upcycle" in (tmp_path / "big" / "README.md").read_text()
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
    for name, num_tokens in (("one", 320), ("other", 330)):
        folder = tmp_path / name
        save_model(folder, tiny_model(DENSE_CONFIG | {"vocab_size": 384}))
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
            model = model_of(opened.config, opened)
        source = WindowSource([embedded_domain("code", DATA).train], 64, number, "merging")
        train(model, source, 15, lr=lr)
        models.append(str(tmp_path / f"m{number}"))
        save_model(Path(models[-1]), model, data=DATA)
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
        (("model", "merge", out, str(base), moe), ("model_type", "do not merge")),
        (("model", "merge", out, str(base), str(base), "--method", "ties"), ("--base",)),
        (("model", "merge", out, str(base), str(base), "--weights", "a,b"), ("0.5,0.5",)),
        (("model", "merge", out, str(base)), ("is not merged with anything",)),
        (("model", "merge", str(base), moe, moe), ("nothing is written over",)),
        (("model", "upcycle", str(base), out, "--experts", "5000"), ("at most 4096",)),
        (("model", "inspect", moe, "--text", "code", "--text", "code"), ("two texts are called",)),
        (("model", "route", moe, "x"), ("too short",)),
        (("model", "route", str(base), "some text"), ("has no experts",)),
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
    mine = str(
        save_model(tmp_path / "mine", tiny_model(), data=DATA, train=TrainSpec(elastic=True))
    )
    small = str(tmp_path / "small")
    early = ran("model", "inspect", mine, "--text", "prose")["loss_after_layers"]
    assert ran("model", "slice", mine, small, "--layers", "1")["layers"] == 1
    assert early["1"] == ran("model", "inspect", small, "--text", "prose")["loss"]
    decentra("model", "slice", mine, str(tmp_path / "none"), "--layers", "3").refused(2, "has 2")


@pytest.mark.parametrize("family", FAMILIES)
def test_the_routing_of_any_family_is_shown(tmp_path: Path, family: str) -> None:
    folder = str(mixture(tmp_path / "moe", family))
    text = "def area(r): return 3.14"
    routed = ran("model", "route", folder, text)
    assert "".join(piece for _, piece in routed["pieces"]) == text
    assert sum(routed["share_per_expert"]) == pytest.approx(1)
    assert sum(share > 0 for share in routed["share_per_expert"]) >= 2


def test_a_byte_model_writes_more_than_its_positions(base: Path) -> None:
    def text(*options: str) -> str:
        return ran("generate", str(base), "To be " * 30, "--num-tokens", "150", *options)["text"]

    assert text() == text() != text("--seed", "1")
    assert len(text("--temperature", "0")) == 150


def test_an_ensemble_is_judged_and_writes(tmp_path: Path) -> None:
    folder = save_model(tmp_path / "whole", tiny_model(), data=DATA)
    common = ran("model", "eval", str(folder), "--text", "prose")["loss"]
    with open_checkpoint(folder) as checkpoint:
        uniform = {"lm_head.weight": -checkpoint("lm_head.weight")}  # better than random logits
    (folder / PEERS).mkdir()
    safetensors.torch.save_file(uniform, folder / PEERS / "anna.safetensors")
    judged = ran("model", "eval", str(folder), "--text", "prose")
    assert judged["loss"] < judged["loss_of_common"] == pytest.approx(common)
    prompt = embedded_domain("prose", DATA).held_out[:300].decode(errors="ignore")
    said = decentra("generate", str(folder), "--num-tokens", "4", "--", prompt)
    assert said.code == 0, said.err
    assert "the experts of anna" in said.err
