"""The settings that a run from scratch derives from its model and its peers."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.config import Manifest, parse_config
from decentra.config.sections import MAX_PEERS
from decentra.devices.forecast import round_costs
from decentra.runs.creating import scaling
from decentra.runs.creating.defaults import Task
from decentra.runs.creating.planning import make_request
from decentra.runs.creating.scaling import ModelScale, pretraining_settings

MEDIUM = ModelScale(164_000_000, num_active_parameters=50_000_000, num_positions=4096)


def derive(model: ModelScale, round_s: float = 0.0, **chosen: Any) -> Manifest:
    request = make_request(Task.PRETRAINING, "async", {"name": "test", **chosen})
    costs = replace(round_costs(request.checked), min_interval_s=round_s, num_senders=MAX_PEERS)
    planned = pretraining_settings(model, request.checked, chosen, costs)
    return parse_config(Manifest, request.merge(planned), "test")


def test_a_medium_model_gets_the_published_batch_and_rate() -> None:
    """At 1e18 operations, equation 1 of arXiv 2401.02954 gives 225,000 tokens and 1.75e-3."""
    manifest = derive(MEDIUM, stop={"peers": 8}, inner={"optimizer": "adamw"})
    peer_tokens = manifest.batch_size * manifest.max_length
    assert manifest.stop.tokens == 3_280_000_000
    assert manifest.max_length == 2048
    assert 225_000 / 2 < 8 * peer_tokens <= 225_000
    assert manifest.inner_lr == pytest.approx(1.75e-3 * (peer_tokens / 225_000) ** 0.5, rel=0.03)
    assert manifest.sft["warmup_steps"] == round(0.01 * manifest.stop.tokens / (8 * peer_tokens))


def test_the_organisers_choices_change_the_other_settings() -> None:
    usual = derive(MEDIUM)
    shorter = derive(MEDIUM, sft={"max_length": usual.max_length // 4})
    assert shorter.batch_size == 4 * usual.batch_size
    assert shorter.inner_lr == usual.inner_lr
    smaller = derive(MEDIUM, sft={"per_device_train_batch_size": usual.batch_size // 4})
    assert smaller.inner_lr == pytest.approx(usual.inner_lr / 2, rel=0.05)
    assert derive(MEDIUM, stop={"rounds": 10}).stop.tokens is None


@given(
    num_parameters=st.integers(10**3, 10**11),
    sparsity=st.integers(1, 32),
    num_positions=st.sampled_from([None, 16, 1000, 1 << 17]),
    num_peers=st.integers(1, 4096),
    round_s=st.floats(0, 100),
)
def test_a_gpu_makes_up_to_100_steps_in_a_round_unless_the_run_would_get_too_few(
    num_parameters: int, sparsity: int, num_positions: int | None, num_peers: int, round_s: float
) -> None:
    model = ModelScale(num_parameters, num_parameters // sparsity, num_positions)
    manifest = derive(model, round_s, stop={"peers": num_peers})
    assert manifest.max_length <= (num_positions or scaling.MAX_LENGTH)
    step_flops = manifest.batch_size * manifest.max_length * model.flops_per_token
    step_s = max(step_flops / scaling.GPU_FLOPS_PER_S, scaling.GPU_MIN_STEP_S)
    run_steps = manifest.stop.tokens / (num_peers * manifest.batch_size * manifest.max_length)
    is_largest = run_steps <= scaling.MIN_RUN_STEPS or manifest.batch_size == scaling.MAX_BATCH_SIZE
    assert round_s / step_s <= 100.001 or is_largest


def test_the_rate_stops_growing_for_the_smallest_models() -> None:
    default = ModelScale(1_447_296, num_active_parameters=562_560, num_positions=4096)
    tiny = ModelScale(206_272, num_active_parameters=95_680, num_positions=4096)
    tinier = ModelScale(20_000, num_active_parameters=10_000, num_positions=4096)
    settings = {"stop": {"peers": 4}, "inner": {"optimizer": "muon"}}
    rates = [derive(model, **settings).inner_lr for model in (default, tiny, tinier)]
    assert rates == [0.0036, 0.0051, 0.0051]
