"""An ensemble uses the personalised weights that predict the context best."""

from __future__ import annotations

from pathlib import Path

import pytest
import safetensors.torch
import torch

from decentra.data.windows import WindowSampler
from decentra.errors import DataError
from decentra.models.building import read_tensor
from decentra.models.ensemble import COMMON, PERSONALISED_FOLDER, Ensemble, load_ensemble
from decentra.models.evaluate import evaluate
from tests.training import train
from tests.unit.tiny import copy_state, tiny_model

TEXTS = {"anna": b"abcd" * 40, "ben": b"wxyz" * 40}
EXPERT = "model.layers.0.mlp.experts.1.down_proj.weight"


@pytest.fixture(scope="module")
def ensemble() -> Ensemble:
    """An ensemble in which each peer was trained on one of `TEXTS`."""
    model = tiny_model()
    common = copy_state(model)
    differences = {}
    for peer, text in TEXTS.items():
        own = tiny_model()
        train(own, WindowSampler([text], 16, 0, peer), 40, lr=0.01, batch_size=2)
        differences[peer] = {name: value - common[name] for name, value in copy_state(own).items()}
    return Ensemble(model, 16, differences)


def test_the_peer_that_was_trained_on_a_text_is_chosen(ensemble: Ensemble) -> None:
    before = copy_state(ensemble.model)
    for peer, text in TEXTS.items():
        tokens_N = torch.tensor(list(text))
        assert ensemble.choose(tokens_N) == ensemble.choose(tokens_N[:5]) == peer
        loss, common_loss = ensemble.evaluate(tokens_N, 100)
        assert common_loss == pytest.approx(evaluate(ensemble.model, tokens_N, 16), abs=1e-5)
        assert loss < 0.5 * common_loss, "only the first window has no text before it"
    for name, tensor in copy_state(ensemble.model).items():
        assert tensor.equal(before[name]), "the common weights must be restored"


def test_one_token_selects_the_common_weights(ensemble: Ensemble) -> None:
    assert ensemble.choose(torch.tensor([97])) == COMMON


def test_an_ensemble_is_loaded_from_the_files_of_its_peers(tmp_path: Path) -> None:
    model = tiny_model()
    assert load_ensemble(tmp_path, model, 16) is None
    (tmp_path / PERSONALISED_FOLDER).mkdir()
    common = read_tensor(model, EXPERT).clone()
    added = torch.ones_like(common)
    safetensors.torch.save_file(
        {EXPERT: added}, tmp_path / PERSONALISED_FOLDER / "anna.safetensors"
    )
    ensemble = load_ensemble(tmp_path, model, 16)
    assert ensemble is not None
    assert read_tensor(ensemble.use("anna"), EXPERT).equal(common + added)
    assert read_tensor(ensemble.use(COMMON), EXPERT).equal(common)
    with pytest.raises(DataError, match="give a longer text"):
        ensemble.evaluate(torch.zeros(10, dtype=torch.int64), 5)
