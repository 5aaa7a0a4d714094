"""Initial weights are drawn by rows, without the model in memory."""

import pytest
import torch

from decentra.deltas.fragments.layout import MAX_ELEMENTS
from decentra.models.random_weights import RandomWeights
from decentra.models.scratch import make_config

EMBEDDINGS = "model.embed_tokens.weight"
WIDTH = 64
BLOCK_ROWS = MAX_ELEMENTS // WIDTH


def weights(seed: int = 0, **changes: object) -> RandomWeights:
    config = {"hidden_size": WIDTH, "vocab_size": 2 * BLOCK_ROWS + 7, **changes}
    return RandomWeights(make_config(config), seed)


@pytest.mark.parametrize(
    "rows", [slice(0, 5), slice(BLOCK_ROWS - 3, BLOCK_ROWS + 3), slice(2 * BLOCK_ROWS, None)]
)
def test_rows_are_the_same_however_they_are_read(rows: slice) -> None:
    assert torch.equal(weights().read(EMBEDDINGS, rows), weights().read(EMBEDDINGS)[rows])


def test_blocks_and_seeds_are_independent() -> None:
    first, second = weights().read(EMBEDDINGS)[: 2 * BLOCK_ROWS].flatten().chunk(2)
    other = weights(seed=1).read(EMBEDDINGS, slice(BLOCK_ROWS)).flatten()
    correlations = torch.stack([first, second, other]).corrcoef() - torch.eye(3)
    assert correlations.abs().max() < 0.01


def test_tied_tensors_are_equal() -> None:
    tied = weights(tie_word_embeddings=True)
    assert torch.equal(tied.read("lm_head.weight"), tied.read(EMBEDDINGS))


def test_the_stand_in_holds_almost_no_values() -> None:
    model = weights(hidden_size=1024, moe_intermediate_size=4096).stand_in
    num_bytes = sum(parameter.untyped_storage().nbytes() for parameter in model.parameters())
    assert num_bytes < 0.01 * 4 * model.num_parameters()
