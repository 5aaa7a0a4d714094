"""A plan that volunteers cannot carry out gets a reason, and advice that removes it."""

import re
from typing import Any

import pytest

from decentra.cli.requirements import describe_costs
from decentra.config import Manifest, merge_settings, parse_config
from decentra.devices.feasibility import find_problems
from decentra.devices.forecast import forecast_resources, round_costs, uplink_warning
from decentra.devices.run_forecast import forecast_run
from decentra.runs.creating.defaults import ASYNC_PRETRAINING
from tests.support.public_data import listed_dataset


def plan(billions: int, **changes: Any) -> Manifest:
    """Returns a run of 20 peers on an MoE, a tenth of whose parameters are dense."""
    dense = billions * 10**8
    size = {
        "dense_parameters": dense,
        "trainable_dense": dense,
        "expert_parameters": 9 * dense,
        "trainable_experts": 9 * dense,
        "active_parameters": 2 * dense,
        "dense_delta_bytes": dense // 10,
        "expert_delta_bytes": 9 * dense // 30,
        "num_layers": 18,
        "vocab_size": 49152,
    }
    rules = {
        "name": "plan",
        "model": {"num_experts": 32, "size": size},
        "codec": ASYNC_PRETRAINING["codec"] | {"experts": "topk128"},
        "placement": {"experts_per_peer": 4},
        "rounds": {"up": "20mbit", "min_interval_s": 30},
        "stop": {"peers": 20, "tokens": 200 * dense},
    }
    return parse_config(Manifest, merge_settings(rules, changes), "test")


def advised(pattern: str, manifest: Manifest) -> int | None:
    match = re.search(pattern, "\n".join(find_problems(manifest)))
    return int(match[1]) if match else None


def test_a_billion_parameters_work_and_their_costs_are_named() -> None:
    assert find_problems(plan(1, sft={"per_device_train_batch_size": 64})) == []
    costs = describe_costs(plan(1))
    assert "4 GB" in costs["late join"]
    assert "27 min" in costs["late join"]
    assert "a day without 2.9 GiB of free memory" in costs["disk writes"]
    assert forecast_resources(plan(1))["host_memory_bytes"] > 4e9


def test_no_link_makes_a_round_shorter_than_the_hosts_cpu_needs() -> None:
    fast = plan(7, rounds={"up": "1gbit", "host_up": "10gbit", "host_cores": 1})
    assert round_costs(fast).cycle_s == round_costs(fast).host_cpu_s > 30
    assert uplink_warning(fast) == ""
    large = plan(300, rounds={"host_cores": 1})
    assert "the host's CPU needs" in " ".join(find_problems(large))


@pytest.mark.parametrize(
    ("pattern", "section", "key", "unit"),
    [
        (r"uplink of (\d+) Mbit/s", "rounds", "up", "mbit"),
        (r"--num-experts (\d+)", "placement", "experts_per_peer", ""),
        (r"within 30 days.*stop.tokens=(\d+)", "stop", "tokens", ""),
        (r"within 30 days.*--peers (\d+)", "stop", "peers", ""),
        (r"may overfit.*stop.tokens=(\d+)", "stop", "tokens", ""),
    ],
)
def test_the_advice_removes_its_problem(pattern: str, section: str, key: str, unit: str) -> None:
    dataset = listed_dataset("text")
    number = advised(pattern, plan(7, dataset=dataset))
    assert number
    change = {section: {key: f"{number}{unit}" if unit else number}}
    assert advised(pattern, plan(7, dataset=dataset, **change)) is None


def test_rounds_that_repeat_a_dataset_of_chats_get_a_lower_number() -> None:
    manifest = plan(1, dataset=listed_dataset("messages"), stop={"tokens": None, "rounds": 1000})
    assert advised(r"80 epochs.*--rounds (\d+)", manifest) == 50


def test_a_slow_host_causes_long_rounds() -> None:
    assert advised(r"about (\d+) steps per round", plan(1)) > 100
    rented = plan(1, rounds={"host_up": "1gbit"})
    assert round_costs(rented).cycle_s < round_costs(plan(1)).cycle_s / 2


def test_the_hosts_cpu_time_follows_its_cores_the_density_and_the_guests() -> None:
    def cpu_s(num_cores: int = 1, **changes: Any) -> float:
        return round_costs(plan(1, rounds={"host_cores": num_cores}, **changes)).host_cpu_s

    assert cpu_s(4) == pytest.approx(cpu_s() / 4)
    assert cpu_s(codec={"name": "topk128"}) < cpu_s() < cpu_s(codec={"name": "int2"})
    assert cpu_s(outer={"judges_guests": True}) > cpu_s()


@pytest.mark.parametrize("num_peers", [4, 20, 64])
def test_the_figures_of_a_forecast_agree(num_peers: int) -> None:
    manifest = plan(1, stop={"peers": num_peers, "min_rounds": 100})
    run = forecast_run(manifest)
    round_tokens = num_peers * run.round_steps * manifest.step_tokens
    assert run.num_rounds >= 100
    assert run.num_tokens == pytest.approx(run.num_rounds * round_tokens)
    assert run.num_tokens >= manifest.stop.tokens


def test_only_tokens_that_last_few_rounds_get_the_command_that_extends_them() -> None:
    pattern = r"stage RUN_DIR --extend --rounds (\d+)"
    short = plan(1, stop={"tokens": 10**9})
    assert advised(pattern, short) == 100 - forecast_run(short).num_rounds
    assert advised(pattern, plan(1, stop={"rounds": 30})) is None
    assert advised(pattern, plan(1, stop={"rounds": 30, "tokens": None})) is None
