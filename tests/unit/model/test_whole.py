"""A model with the versions of its members: the text so far decides."""

from __future__ import annotations

from pathlib import Path

import pytest
import safetensors.torch
import torch

from decentra.config import ModelSpec
from decentra.errors import DataError
from decentra.model.decoder import build_model
from decentra.model.evaluate import evaluate
from decentra.model.whole import COMMON, MEMBERS, Whole, whole_in

SPEC = ModelSpec(
    hidden_size=16,
    num_layers=1,
    num_heads=2,
    num_kv_heads=1,
    head_dim=8,
    num_experts=2,
    expert_hidden_size=8,
    max_seq_len=64,
)


TEXTS = {"anna": b"abcd" * 40, "ben": b"wxyz" * 40}


@pytest.fixture(scope="module")
def whole() -> Whole:
    """Each member learnt one text."""
    model, versions = build_model(SPEC, 0), {}
    for name, text in TEXTS.items():
        own = build_model(SPEC, 0)
        optimizer, tokens_BT1 = (
            torch.optim.Adam(own.parameters(), 0.01),
            torch.tensor(list(text[:65])).view(1, -1),
        )
        for _ in range(20):
            optimizer.zero_grad()
            own.loss(tokens_BT1).total.backward()
            optimizer.step()
        versions[name] = {
            key: value - model.state_dict()[key] for key, value in own.state_dict().items()
        }
    return Whole(model, 16, versions)


def test_the_member_who_knows_the_text_goes_on(whole: Whole) -> None:
    before = {name: value.clone() for name, value in whole.model.state_dict().items()}
    for name, text in TEXTS.items():
        tokens_N = torch.tensor(list(text))
        assert whole.choose(tokens_N) == whole.choose(tokens_N[:5]) == name
        loss, common = whole.evaluate(tokens_N, 100)
        assert common == pytest.approx(evaluate(whole.model, tokens_N, 16), abs=1e-5)
        assert loss < 0.5 * common, "only the first window has no text before it"
    assert all(value.equal(before[name]) for name, value in whole.model.state_dict().items()), (
        "the common weights are back"
    )


def test_too_little_text_decides_nothing(whole: Whole) -> None:
    assert whole.choose(torch.tensor([97])) == COMMON


def test_a_folder(tmp_path: Path) -> None:
    model = build_model(SPEC, 0)
    assert whole_in(tmp_path, model, 16) is None
    (tmp_path / MEMBERS).mkdir()
    common_VD, added_VD = model.state_dict()["lm_head.weight"].clone(), torch.ones(256, 16)
    safetensors.torch.save_file(
        {"lm_head.weight": added_VD}, tmp_path / MEMBERS / "anna.safetensors"
    )
    found = whole_in(tmp_path, model, 16)
    assert found is not None
    assert found.use("anna").state_dict()["lm_head.weight"].equal(common_VD + added_VD)
    assert found.use(COMMON).state_dict()["lm_head.weight"].equal(common_VD)
    with pytest.raises(DataError, match="give a longer text"):
        found.evaluate(torch.zeros(10, dtype=torch.int64), 5)
