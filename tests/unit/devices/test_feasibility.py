"""A plan that volunteers cannot carry out gets a reason, and advice that removes it."""

import re
from typing import Any

import pytest

from decentra.cli.requirements import describe_costs
from decentra.config import Manifest, merge_settings, parse_config
from decentra.devices.feasibility import find_problems
from decentra.devices.forecast import forecast_resources, host_cpu_s, round_s, uplink_warning
from decentra.devices.run_forecast import forecast_run
from decentra.runs.creating.defaults import PRETRAINING_CODEC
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
        "codec": PRETRAINING_CODEC | {"experts": "topk128"},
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
    fast = plan(1, rounds={"host_up": "1gbit", "host_cores": 2})
    assert round_s(fast) == host_cpu_s(fast) > 30
    assert uplink_warning(fast) == ""
    large = plan(30, rounds={"host_cores": 1})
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
    assert host_cpu_s(rented) < host_cpu_s(plan(1, rounds={"host_cores": 1})) / 2


@pytest.mark.parametrize("num_peers", [4, 20, 64])
def test_the_figures_of_a_forecast_agree(num_peers: int) -> None:
    manifest = plan(1, stop={"peers": num_peers, "min_rounds": 100})
    run = forecast_run(manifest)
    round_tokens = num_peers * run.round_steps * manifest.step_tokens
    assert run.num_rounds >= 100
    assert run.num_tokens == pytest.approx(run.num_rounds * round_tokens)
    assert run.num_tokens >= manifest.stop.tokens


def test_a_budget_of_few_rounds_gets_the_command_that_extends_it() -> None:
    assert advised(r"stage RUN_DIR --extend --rounds (\d+)", plan(1, stop={"rounds": 30})) == 70
