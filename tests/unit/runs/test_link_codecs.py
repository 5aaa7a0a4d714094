"""The codecs and the number of senders follow from what the links can carry."""

from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decentra.cli.commands import app
from decentra.config import CodecSpec, Manifest, merge_settings
from decentra.config.resolve import MAX_DELTAS_PER_SAMPLE, resolve
from decentra.config.sections import MAX_SENDERS
from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.outer.encoding import get_delta_codec
from decentra.devices import forecast
from decentra.ids import FragmentId, PeerId
from decentra.protocol import serialization
from decentra.protocol.messages import DeltaId, IncludedDelta, UpdateReport
from decentra.runs.creating.initial_checkpoint import make_planning_manifest, with_fragment_ids
from decentra.runs.creating.link_codecs import choose_codecs, describe_faster_host
from decentra.runs.creating.recipe import Sharing, create_run
from decentra.runs.run_dir import RunDir
from decentra.runtime.transport.limits import MAX_FRAME_BYTES
from tests.support.digests import fake_digest
from tests.support.pretraining import describe_run, scratch_manifest
from tests.support.public_data import listed_dataset

LARGE = {"hidden_size": 512, "num_hidden_layers": 4, "moe_intermediate_size": 512}
DATASET = listed_dataset("text")


def draft(num_peers: int, host_up: str, **changes: Any) -> Any:
    settings = {
        "name": "plan",
        "model": {"config": LARGE},
        "stop": {"peers": num_peers},
        "rounds": {"host_up": host_up},
    }
    return describe_run(scratch_manifest(merge_settings(settings, changes)))


def planned(num_peers: int, host_up: str = "10mbit", **changes: Any) -> Manifest:
    return make_planning_manifest(*draft(num_peers, host_up, **changes))


def chosen(num_peers: int, host_up: str, up: str, dataset: Any = DATASET, **given: Any) -> Manifest:
    manifest = with_fragment_ids(*draft(num_peers, host_up, rounds={"up": up}, dataset=dataset))
    return choose_codecs(manifest, CodecSpec(**given))


@pytest.mark.parametrize(("num_peers", "sparsest"), [(1, 512), (7, 512), (8, 128), (20, 128)])
def test_a_slower_uplink_gets_sparser_deltas(num_peers: int, sparsest: int) -> None:
    plans = [chosen(num_peers, "10gbit", f"{mbit}mbit") for mbit in (1000, 100, 20, 5, 1)]
    densities = [int(plan.codec_name.removeprefix("topk")) for plan in plans]
    assert densities == sorted(densities, reverse=True)
    assert densities[-1] == sparsest
    assert {plan.experts_per_peer for plan in plans} == {8}


def test_a_run_that_shrinks_returns_to_the_densest_deltas(tmp_path: Path) -> None:
    settings = {"dataset": DATASET, "rounds": {"up": "100kbit", "host_up": "1gbit"}}
    manifest = create_run(tmp_path, sharing=Sharing(num_peers=16), settings=settings, dry_run=True)
    fragment = describe_run(manifest)[1].fragments[0]
    codecs = [
        get_delta_codec(fragment, resolve(manifest).codecs, num_trainers=count) for count in (7, 8)
    ]
    assert codecs == ["topk512", "topk128"]


def test_peers_with_their_own_files_keep_the_densest_deltas() -> None:
    assert chosen(20, "10gbit", "1mbit", dataset=None).codec_name == "topk512"


def test_fast_links_get_the_densest_codecs() -> None:
    codec = chosen(2, "10gbit", "1gbit").codec
    assert (codec.name, codec.updates) == ("topk512", "int2")


@pytest.mark.parametrize("num_peers", [4, 20, 64])
def test_a_home_host_gets_sparse_updates(num_peers: int) -> None:
    home = chosen(num_peers, "10mbit", "10mbit")
    assert (home.codec.updates or home.codec_name) == "topk512"
    assert forecast.round_s(home) < forecast.round_s(planned(num_peers, codec={"updates": "int2"}))


def test_the_organisers_codecs_are_kept() -> None:
    codec = chosen(20, "10mbit", "1mbit", name="topk256", updates="int4").codec
    assert (codec.name, codec.updates) == ("topk256", "int4")
    assert chosen(20, "10mbit", "1mbit", name="int4").codec.updates is None


def test_the_forecast_has_the_size_of_the_updates_that_are_sent() -> None:
    def down_bytes(manifest: Manifest) -> float:
        return forecast.forecast_resources(manifest)["down_bytes_per_round"]

    dense = planned(4, codec={"updates": "int2"})
    fragments = describe_run(dense)[1].fragments
    expected = sum(max_packet_bytes(fragment, "int2") for fragment in fragments)
    assert down_bytes(dense) == pytest.approx(expected, rel=0.03)
    assert down_bytes(planned(1, codec={"updates": "int2"})) == down_bytes(planned(1))


def test_senders_are_limited_by_the_hosts_cpu_and_download() -> None:
    def num_senders(**rounds: Any) -> int:
        return resolve(planned(4, rounds=rounds)).pacing.sample_size

    assert num_senders(host_up="10mbit") < num_senders(host_up="1gbit")
    assert num_senders(up="50mbit", host_up="10gbit") < num_senders(host_up="10gbit")
    assert num_senders(max_senders=5) == 5


def test_the_most_senders_fit_into_messages_and_entries() -> None:
    manifest = planned(4, rounds={"max_senders": MAX_SENDERS})
    digest = fake_digest("any")
    fragments = {FragmentId(f"dense/{number}"): digest for number in range(256)}
    large = manifest.model_copy(update={"initial_checkpoint": fragments})
    assert len(fragments) * resolve(large).pacing.sample_size <= MAX_DELTAS_PER_SAMPLE

    delta = IncludedDelta(PeerId("p" * 52), DeltaId("p" * 64, 10**9), 10**12, kept=1 / 3)
    deltas = (delta,) * MAX_SENDERS
    report = UpdateReport(FragmentId("dense/0"), 1, delta.peer, digest, 1, deltas, (1,))
    assert len(serialization.to_bytes(report)) < MAX_FRAME_BYTES / 2  # slow trainers send as well


def init(folder: Path, *options: str) -> tuple[Manifest, str]:
    result = CliRunner().invoke(app, ["init", str(folder), *options])
    assert result.exit_code == 0, result.exception
    return RunDir(folder).manifest(), result.stderr


def test_init_records_its_choice_and_advises_a_host_that_gains(tmp_path: Path) -> None:
    home, notes = init(tmp_path / "home", "--peers", "32")
    assert home.has_sparse_updates
    assert "a lower loss for the same tokens" in notes

    options = ("--peers", "32", "--host-upload", "1gbit")
    fast, _ = init(tmp_path / "fast", *options)
    assert fast.codec.updates == "int2"
    assert describe_faster_host(fast) == ""
    assert fast.rounds.max_senders >= 32
    assert forecast.rounds_per_cycle(fast) == 1

    source = str(RunDir(tmp_path / "fast").toml)
    moved, _ = init(tmp_path / "moved", "--from", source, "--host-upload", "10mbit")
    assert moved.codec == home.codec
    assert moved.outer == home.outer
    assert home.outer.options["momentum"] < fast.outer.options["momentum"]
    own, _ = init(tmp_path / "own", *options, "--set", "codec.updates=topk512")
    assert own.codec.updates == "topk512"
