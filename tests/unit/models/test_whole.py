"""A model with the versions of its peers: the text so far decides."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch

from decentra.data.windows import WindowSource
from decentra.errors import DataError
from decentra.hf.pretrained import without_values
from decentra.models.building import read_tensor
from decentra.models.checkpoints import tensor_shapes
from decentra.models.ensemble import COMMON, PEERS, Ensemble, whole_in
from decentra.models.evaluate import evaluate
from tests.training import train
from tests.unit.tiny import tiny_model

TEXTS = {"anna": b"abcd" * 40, "ben": b"wxyz" * 40}
EXPERT = "model.layers.0.mlp.experts.1.down_proj.weight"


def state_of(model: Any) -> dict[str, torch.Tensor]:
    names = tensor_shapes(without_values(model.config))
    return {name: read_tensor(model, name).clone() for name in names}


@pytest.fixture(scope="module")
def whole() -> Ensemble:
    """Each peer learnt one text."""
    model = tiny_model()
    common = state_of(model)
    differences = {}
    for peer, text in TEXTS.items():
        own = tiny_model()
        train(own, WindowSource([text], 16, 0, peer), 40, lr=0.01, batch_size=2)
        differences[peer] = {name: value - common[name] for name, value in state_of(own).items()}
    return Ensemble(model, 16, differences)


def test_the_peer_who_knows_the_text_goes_on(whole: Ensemble) -> None:
    before = state_of(whole.model)
    for name, text in TEXTS.items():
        tokens_N = torch.tensor(list(text))
        assert whole.choose(tokens_N) == whole.choose(tokens_N[:5]) == name
        loss, common = whole.evaluate(tokens_N, 100)
        assert common == pytest.approx(evaluate(whole.model, tokens_N, 16), abs=1e-5)
        assert loss < 0.5 * common, "only the first window has no text before it"
    assert all(value.equal(before[name]) for name, value in state_of(whole.model).items()), (
        "the common weights are back"
    )


def test_too_little_text_decides_nothing(whole: Ensemble) -> None:
    assert whole.choose(torch.tensor([97])) == COMMON


def test_a_folder(tmp_path: Path) -> None:
    model = tiny_model()
    assert whole_in(tmp_path, model, 16) is None
    (tmp_path / PEERS).mkdir()
    common = read_tensor(model, EXPERT).clone()
    added = torch.ones_like(common)
    safetensors.torch.save_file({EXPERT: added}, tmp_path / PEERS / "anna.safetensors")
    found = whole_in(tmp_path, model, 16)
    assert found is not None
    assert read_tensor(found.use("anna"), EXPERT).equal(common + added)
    assert read_tensor(found.use(COMMON), EXPERT).equal(common)
    with pytest.raises(DataError, match="give a longer text"):
        found.evaluate(torch.zeros(10, dtype=torch.int64), 5)
