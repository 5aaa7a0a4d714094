"""The example files in peers/ load, and their comments are true."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
import torch

from decentra.config import Manifest, PeerConfig, StopSpec, load_toml
from decentra.config.sft import PRETRAINING_DEFAULTS
from decentra.gossip.address import parse_multiaddr
from decentra.models.hf.pretrained import build_meta_model
from decentra.models.scratch import DEFAULT_CONFIG, make_config
from tests.runs import scratch_run
from tests.unit.cli_lines import commands_in_comments, find_problem

torch.set_num_threads(1)

PEERS = Path(__file__).parents[2] / "peers"
CONFIGS = ("trainer-cpu.toml", "trainer-gpu.toml", "private-data.toml")
HOST_TOML = PEERS / "host.toml"
RECIPE = PEERS / "fineweb-edu.toml"
COMMENTED_FILES = sorted(path.name for path in PEERS.iterdir() if path.suffix in (".toml", ".py"))

# `init` computes these keys of the manifest, or they have no value by default.
KEYS_NOT_SHOWN = {
    "codec.updates",
    "codec.name",
    "dataset",
    "file_sizes",
    "files",
    "format",
    "hub",
    "kind",
    "model.is_pretrained",
    "model.layout",
    "model.num_experts",
    "model.size",
    "nonce",
    "placement.experts_per_peer",
    "placement.num_shares",
    "rounds.min_interval_s",
    "stop.date",
    "stop.epochs",
    "stop.tokens",
}


def dotted_keys(settings: dict[str, Any]) -> set[str]:
    """Returns the top-level keys, and "section.key" for the keys in sections."""
    keys = set()
    for name, value in settings.items():
        if isinstance(value, dict):
            keys.update(f"{name}.{key}" for key in value)
        else:
            keys.add(name)
    return keys


def test_the_recipe_states_the_size_of_its_model() -> None:
    values = load_toml(Manifest, RECIPE).model.config | {"vocab_size": 49_152}
    config = make_config(values)
    sizes = {name: each.numel() for name, each in build_meta_model(config).named_parameters()}
    num_in_experts = sum(size for name, size in sizes.items() if ".experts." in name)
    num_unused = num_in_experts * (1 - config.num_experts_per_tok / config.num_experts)
    assert f"has {sum(sizes.values()) / 1e6:.0f} M parameters" in RECIPE.read_text()
    assert f"uses {(sum(sizes.values()) - num_unused) / 1e6:.0f} M of them" in RECIPE.read_text()


def test_host_toml_has_the_default_values() -> None:
    manifest = load_toml(Manifest, HOST_TOML)
    assert manifest == Manifest(
        name=manifest.name,
        description=manifest.description,
        organiser=manifest.organiser,
        sft=dict(PRETRAINING_DEFAULTS),
        stop=StopSpec(rounds=manifest.stop.rounds),
    )


def test_host_toml_shows_every_key() -> None:
    all_keys = dotted_keys(
        load_toml(Manifest, HOST_TOML).model_dump(exclude={"initial_checkpoint"})
    )
    shown_keys = dotted_keys(tomllib.loads(HOST_TOML.read_text()))
    assert shown_keys == all_keys - KEYS_NOT_SHOWN


def test_host_toml_shows_the_default_model_in_comments() -> None:
    _, _, from_section = HOST_TOML.read_text().partition("[model.config]")
    section, _, _ = from_section.partition("[sft]")
    commented_lines = re.findall(r"^# (\w+ = .*)", section, re.MULTILINE)
    shown = tomllib.loads("\n".join(commented_lines))
    assert shown | {"model_type": "qwen3_moe"} == DEFAULT_CONFIG


def test_host_toml_makes_a_run(tmp_path: Path) -> None:
    run, manifest = scratch_run(tmp_path / "run", rules=HOST_TOML)
    num_elements = run.layout(manifest).num_elements
    assert f"{num_elements / 1e6:.2f} M parameters" in HOST_TOML.read_text()


@pytest.mark.parametrize("name", CONFIGS)
def test_peer_configurations_load_and_have_valid_addresses(name: str) -> None:
    config = load_toml(PeerConfig, PEERS / name)
    assert config.role == "trainer"
    for address in (*config.listen, *config.announce):
        parse_multiaddr(address)


@pytest.mark.parametrize("name", COMMENTED_FILES)
def test_commands_in_comments_exist(name: str) -> None:
    lines = list(commands_in_comments((PEERS / name).read_text()))
    for line in lines:
        assert find_problem(line) is None
