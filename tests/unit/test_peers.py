"""peers/: every file a participant copies is loaded by the classes that read it."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
import torch
from cli_lines import in_comments, problem_of

from decentra.config import Manifest, PeerConfig, StopSpec, load_toml
from decentra.data.windows import source_for
from decentra.errors import DecentraError
from decentra.gossip.address import parse_multiaddr
from decentra.ids import PeerId
from decentra.models.scratch import DEFAULT_CONFIG
from decentra.runs.create_pretraining import create

torch.set_num_threads(1)

PEERS = Path(__file__).parents[2] / "peers"
CONFIGS = ("trainer-cpu.toml", "trainer-gpu.toml", "private-data.toml")


def test_every_toml_is_tested() -> None:
    assert {p.name for p in PEERS.glob("*.toml")} == {"host.toml", *CONFIGS}


def test_host_toml_shows_every_key_with_its_default() -> None:
    manifest = load_toml(Manifest, PEERS / "host.toml")
    others = {
        "description": manifest.description,
        "organiser": manifest.organiser,
        "stop": manifest.stop,
    }
    assert manifest == Manifest(name=manifest.name, **others)
    assert manifest.stop == StopSpec(rounds=manifest.stop.rounds)
    shown = tomllib.loads((PEERS / "host.toml").read_text())
    left_out = {
        "format",
        "genesis",
        "data.held_out",
        "data.tokenizer",
        "stop.tokens",
        "stop.date",
        "files",
        "file_sizes",
        "hub",
        "sft",
        "rounds.every_s",
    }
    left_out |= {
        "nonce",  # this and the next five are computed by init
        "kind",
        "model.layout",
        "model.num_experts",
        "model.is_pretrained",
        "model.size",
        "codec.name",
        "codec.merged",
        "rounds.reducers",
        "placement.num_shares",
        "placement.experts_per_peer",
    }
    everything = {
        f"{section}.{key}" if isinstance(value, dict) else section
        for section, value in manifest.model_dump().items()
        for key in (value if isinstance(value, dict) and section != "genesis" else ["-"])
    }
    here = {
        f"{s}.{k}" if isinstance(v, dict) else s
        for s, v in shown.items()
        for k in (v if isinstance(v, dict) else ["-"])
    }
    assert here == {k for k in everything if k not in left_out and not k.startswith("genesis")}


def test_host_toml_shows_the_default_model() -> None:
    section = (
        (PEERS / "host.toml").read_text().partition("[model.config]")[2].partition("[data]")[0]
    )
    shown = tomllib.loads("\n".join(re.findall(r"^# (\w+ = .*)", section, re.MULTILINE)))
    assert shown | {"model_type": "qwen3_moe"} == DEFAULT_CONFIG


def test_host_toml_makes_a_run(tmp_path: Path) -> None:
    run, manifest = create(tmp_path / "run", PEERS / "host.toml", ())
    assert set(manifest.data.held_out) == set(manifest.data.domains)
    num_elements = run.layout(manifest).num_elements
    assert f"{num_elements / 1e6:.2f} M parameters" in (PEERS / "host.toml").read_text()


@pytest.mark.parametrize("name", CONFIGS)
def test_peer_configurations_load_and_their_addresses_are_addresses(name: str) -> None:
    config = load_toml(PeerConfig, PEERS / name)
    assert config.role == "trainer"
    for text in (*config.listen, *config.announce):
        parse_multiaddr(text)


def test_private_data_is_read_from_files_beside_common_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = load_toml(PeerConfig, PEERS / "private-data.toml")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(DecentraError, match="texts"):
        source_for(Manifest(name="x"), config, PeerId("p"))
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "a.txt").write_text("Z" * 1000)
    (tmp_path / "notes.jsonl").write_text('{"text": "%s"}\n' % ("Z" * 1000))
    batch = source_for(Manifest(name="x"), config, PeerId("p")).next_batch(100)
    num_private = int((batch[:, 0] == ord("Z")).sum())
    assert 50 <= num_private <= 90, "about 70 of 100 windows are the peer's own"
    assert config.listen == (), "the file says that this machine listens nowhere"


@pytest.mark.parametrize(
    "path", sorted(p for p in PEERS.iterdir() if p.suffix in (".toml", ".py")), ids=lambda p: p.name
)
def test_commands_in_comments_exist(path: Path) -> None:
    lines = list(in_comments(path.read_text()))
    assert lines, f"{path.name} says how it is used"
    for line in lines:
        assert problem_of(line) is None
