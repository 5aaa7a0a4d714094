"""A manifest resolves to the rules that its format's release followed."""

from operator import attrgetter

import pytest

from decentra.config import Manifest
from decentra.config.formats import FORMATS, SUPPORTED_FORMATS, Feature
from decentra.config.resolve import resolve
from decentra.errors import ConfigError

PRETRAINING = {"name": "run", "outer": {"optimizer": "nesterov"}}


def test_each_feature_begins_in_exactly_one_format() -> None:
    listed = [feature for added in FORMATS.values() for feature in added]
    assert sorted(listed, key=lambda each: each.name) == sorted(Feature, key=lambda each: each.name)


@pytest.mark.parametrize(
    ("rule", "formats"),
    [
        ("stages.can_change", {13, 14, 15}),
        ("slices.branches_on_rollback", {13, 14, 15}),
        ("slices.expires_invitees", {14, 15}),
        ("slices.scores_earlier_sets", {14, 15}),
        ("pacing.awaits_final_losses", {14, 15}),
        ("aggregation.is_reduced_by_peers", {14, 15}),
        ("aggregation.discounts_stale_deltas", {11, 13}),
        ("aggregation.knows_steps", {15}),
        ("aggregation.logs_member_cosine", set()),
        ("codecs.reports_steps", {15}),
        ("admission.closing_refusal", {11, 13, 14}),
        ("admission.promotion_refusal", {11, 13, 14}),
    ],
)
def test_a_released_format_keeps_its_rules(rule: str, formats: set[int]) -> None:
    rules = {number: resolve(Manifest(format=number, **PRETRAINING)) for number in (11, 13, 14, 15)}
    assert {number for number in rules if attrgetter(rule)(rules[number])} == formats


@pytest.mark.parametrize("run_format", SUPPORTED_FORMATS)
def test_quantized_updates_have_a_residual_from_format_16_on(run_format: int) -> None:
    codec = {"name": "topk512", "updates": "int2", "error_decay": 0.2}
    rules = resolve(Manifest(format=run_format, **PRETRAINING | {"codec": codec}))
    assert rules.codecs.has_residuals == (run_format >= 16)


@pytest.mark.parametrize("run_format", SUPPORTED_FORMATS)
def test_a_sync_run_has_one_reducer_no_limit_and_no_stages(run_format: int) -> None:
    rules = resolve(Manifest(format=run_format, mode="sync", stop={"epochs": 1}, **PRETRAINING))
    assert rules.limit is None
    assert not rules.aggregation.is_reduced_by_peers
    with pytest.raises(ConfigError, match="stages require an async run"):
        rules.stages.check(rules.stages.first)


def test_a_refusal_names_the_format() -> None:
    rules = resolve(Manifest(name="run", format=11))
    with pytest.raises(ConfigError, match=r"keeps format 11.*no stages.*decentra resume"):
        rules.stages.check(rules.stages.first)


@pytest.mark.parametrize(
    ("placement", "sizes"),
    [
        ({}, [8, 8, 8, 8]),
        ({"experts_per_peer": 99}, [8, 8, 8, 8]),
        ({"num_shares": 3}, [3, 3, 2, 3]),
        ({"num_shares": 3, "experts_per_peer": 5}, [5, 5, 5, 5]),
    ],
)
def test_successive_owners_get_their_default_shares(placement: dict, sizes: list[int]) -> None:
    manifest = Manifest(name="run", model={"num_experts": 8}, placement=placement)
    assert list(map(resolve(manifest).experts.share_size, range(4))) == sizes
