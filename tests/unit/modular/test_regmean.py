"""RegMean on factors is the paper's formula, and a merge that loses much says so."""

import numpy as np
import torch

from decentra.inference.evaluation.scores import Scores
from decentra.models.lora_factors import LowRankChange
from decentra.modular.merge_report import OwnerScores, report_losses
from decentra.modular.regmean import OFF_DIAGONAL_FACTOR, merge_layer


def test_a_layer_is_the_least_squares_fit_of_the_paper() -> None:
    torch.manual_seed(0)
    changes = [LowRankChange(torch.randn(rank, 8), torch.randn(5, rank)) for rank in (2, 3)]
    x_MNI = torch.randn(3, 6, 8)
    weights = [1.0, 2.0, 0.5]
    shrinkage_II = torch.full((8, 8), OFF_DIAGONAL_FACTOR).fill_diagonal_(1)
    grams_MII = torch.tensor(weights)[:, None, None] * shrinkage_II * (x_MNI.mT @ x_MNI)
    total_OI = sum(each.b_OR @ each.a_RI @ grams_MII[owner] for owner, each in enumerate(changes))

    merged = merge_layer([*changes, None], x_MNI, weights)
    torch.testing.assert_close(merged.b_OR @ merged.a_RI, total_OI @ grams_MII.sum(0).inverse())


def test_routing_is_advised_if_the_answers_are_lost_although_the_loss_is_kept() -> None:
    def scores(loss: float, num_right: int) -> Scores:
        matches_R = (np.arange(100) < num_right).astype(float)
        return Scores(np.full(100, loss), np.ones(100), matches_R, np.ones(100))

    served = OwnerScores("anna", scores(8, 0), scores(0.1, 90), scores(0.2, 85))
    failed = OwnerScores("ben", scores(8, 0), scores(0.1, 90), scores(0.9, 30))
    assert not report_losses([served], can_route=True)["advice"]
    assert "for ben. To route" in report_losses([served, failed], can_route=True)["advice"]
