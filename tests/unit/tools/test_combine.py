"""Merging: endpoints, identities, expectations, closed forms, and the numbers of PEFT."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.tools.merge_methods import METHODS, Recipe, merge_tensors, merged, slerp


def tensors(count: int, *shape: int, seed: int = 0) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(*shape, generator=generator) for _ in range(count)]


@pytest.mark.parametrize("method", [m for m in METHODS if m != "slerp"])
def test_equal_models_merge_into_themselves(method: str) -> None:
    (one, base) = tensors(2, 5, 7)
    found = merge_tensors(
        "w", [one, one.clone(), one.clone()], base, Recipe(method, weights=(1 / 3,) * 3)
    )
    torch.testing.assert_close(found, one, atol=1e-5, rtol=1e-5)


def test_the_mean_of_equals_is_equal_to_the_bit() -> None:
    (one,) = tensors(1, 3, 3)
    assert merge_tensors("w", [one, one.clone()], None, Recipe("linear")).equal(one)


@pytest.mark.parametrize("t", [0.0, 1.0])
def test_slerp_ends_where_it_should(t: float) -> None:
    a, b = tensors(2, 6, 4)
    torch.testing.assert_close(slerp(a, b, t), b if t else a)
    torch.testing.assert_close(slerp(a, a + 1e-6, 0.5), a, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("method", ["task_arithmetic", "ties", "dare_linear", "dare_ties"])
def test_one_model_whole_is_that_model(method: str) -> None:
    one, base = tensors(2, 6, 4)
    torch.testing.assert_close(
        merge_tensors("w", [one], base, Recipe(method)), one, atol=1e-6, rtol=1e-6
    )


def test_ties_elects_the_heavier_sign() -> None:
    base = torch.zeros(3)
    found = merge_tensors(
        "w", [torch.tensor([1.0, 2.0, -1.0]), torch.tensor([3.0, -1.0, -3.0])], base, Recipe("ties")
    )
    assert found.tolist() == [2.0, 2.0, -2.0], "what disagrees does not count"


def test_dare_keeps_the_expectation_and_drops_what_it_says() -> None:
    (delta,) = tensors(1, 40, 50)
    base = torch.zeros_like(delta)
    drawn = torch.stack(
        [
            merge_tensors("w", [delta], base, Recipe("dare_linear", density=0.25, seed=s))
            for s in range(200)
        ]
    )
    assert float((drawn == 0).float().mean()) == pytest.approx(0.75, abs=0.01)
    spread = delta.abs() * (3.0 / 200) ** 0.5  # of a mean of 200 with p = 1/4: variance (1 - p) / p
    assert float(((drawn.mean(0) - delta).abs() <= 3 * spread + 1e-6).float().mean()) > 0.99
    again = merge_tensors("w", [delta], base, Recipe("dare_linear", density=0.25, seed=7))
    assert again.equal(drawn[7]), "a seed is a seed"


def test_only_what_is_named_is_merged() -> None:
    a, b = (
        {"x.experts.3.w": t, "other": o}
        for t, o in zip(tensors(2, 2, 3), tensors(2, 2, 3, seed=9), strict=True)
    )
    read = merged([a.__getitem__, b.__getitem__], None, Recipe("linear", only=("*.experts.3.*",)))
    assert read("other").equal(a["other"])
    torch.testing.assert_close(read("x.experts.3.w"), (a["x.experts.3.w"] + b["x.experts.3.w"]) / 2)


@pytest.mark.parametrize(
    ("recipe", "count", "base", "words"),
    [
        (Recipe("nonsense"), 2, True, "expected one of linear"),
        (Recipe("ties"), 2, False, "--base"),
        (Recipe("slerp"), 3, False, "between two"),
        (Recipe("linear", weights=(1.0,)), 2, False, "as many weights"),
        (Recipe("linear", weights=(1.0, -1.0)), 2, False, "add up to zero"),
        (Recipe("ties", density=0.0), 2, True, "above 0"),
    ],
)
def test_recipes_that_cannot_be_followed(
    recipe: Recipe, count: int, base: bool, words: str
) -> None:
    ones = tensors(count, 2, 2)
    with pytest.raises(ConfigError, match=words):
        merged([lambda _: ones[0]] * count, (lambda _: ones[0]) if base else None, recipe)


def test_the_same_as_peft() -> None:
    from peft.utils import merge_utils as oracle

    deltas, base = tensors(3, 12, 10), torch.zeros(12, 10)
    ours = merge_tensors("w", deltas, base, Recipe("ties", density=0.5))
    # it elects signs without weights
    theirs = oracle.ties(deltas, torch.ones(3), density=0.5, majority_sign_method="total")
    torch.testing.assert_close(ours, theirs, atol=1e-6, rtol=1e-5)
    plain = merge_tensors("w", deltas, base, Recipe("task_arithmetic", weights=(0.4, 1.1, 0.7)))
    torch.testing.assert_close(
        plain, oracle.task_arithmetic(deltas, torch.tensor([0.4, 1.1, 0.7])), atol=1e-6, rtol=1e-5
    )
