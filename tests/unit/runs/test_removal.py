"""What `pull --without` resets, and what it tells the user about that."""

from dataclasses import replace

import pytest

from decentra.errors import ConfigError
from decentra.ids import PeerId
from decentra.protocol.messages import Share
from decentra.runs.removal import plan_removal

SHARES = (
    Share(PeerId("aaaaaaaa"), "anna", (0, 1, 2)),
    Share(PeerId("bbbbbbbb"), "ben", (3, 4)),
    Share(PeerId("cccccccc"), "cleo", (1, 2, 3)),
)


def test_a_removal_names_what_others_lose_and_promises_no_exact_unlearning() -> None:
    removal = plan_removal(SHARES, ["anna"], has_dense_parameters=False)
    assert removal.experts == (0, 1, 2)
    assert removal.also_lost == {"cleo": (1, 2)}
    assert "discards cleo's training of experts 1-2" in removal.describe()
    assert "not exact unlearning" in removal.describe()
    assert "still contain data" not in removal.describe()


def test_a_removal_says_that_dense_parameters_stay() -> None:
    removal = plan_removal(SHARES, ["anna", "cleo", "id:aaaaaaaa"], has_dense_parameters=True)
    assert removal.also_lost == {"ben": (3,)}
    assert "still contain data from anna and cleo" in removal.describe()


def test_a_removal_that_would_empty_the_other_shares_is_refused() -> None:
    with_all = [replace(share, experts=(0, 1, 2)) for share in SHARES]
    with pytest.raises(ConfigError, match=r"would be reset too.*--no-shared"):
        plan_removal(with_all, ["anna"], has_dense_parameters=True)


def test_a_name_must_mean_one_owner() -> None:
    with pytest.raises(ConfigError, match="owners: anna, ben, cleo"):
        plan_removal(SHARES, ["ana"], has_dense_parameters=False)
    with_second_anna = (*SHARES, Share(PeerId("dddddddd"), "anna", (5,)))
    with pytest.raises(ConfigError, match="id:aaaaaaaa, id:dddddddd"):
        plan_removal(with_second_anna, ["anna"], has_dense_parameters=False)


def test_a_peer_cannot_hide_another_by_taking_its_id_as_a_name() -> None:
    shares = (*SHARES, Share(PeerId("dddddddd"), "aaaaaaaa", (5,)))
    assert plan_removal(shares, ["id:aaaaaaaa"], has_dense_parameters=False).experts == (0, 1, 2)
