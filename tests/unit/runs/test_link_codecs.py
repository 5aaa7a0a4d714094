"""The codecs, the rounds and the number of senders follow from what the links can carry."""

from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from typer.testing import CliRunner

from decentra.cli.commands import app
from decentra.cli.requirements import describe_requirements
from decentra.config import Manifest, ModelSize, merge_settings
from decentra.config.resolve import MAX_DELTAS_PER_SAMPLE, resolve
from decentra.config.sections import MAX_SENDERS
from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.outer.encoding import get_delta_codec
from decentra.devices import forecast
from decentra.devices.plan import PlanRequest, plan_device
from decentra.devices.run_forecast import forecast_run
from decentra.ids import FragmentId, PeerId
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.optimizer import count_muon_flops
from decentra.models.scratch import make_config
from decentra.models.size import measure_model_size
from decentra.monitoring.page_facts import describe_needs
from decentra.protocol import serialization
from decentra.protocol.messages import DeltaId, IncludedDelta, UpdateReport
from decentra.protocol.modes import new_run_state
from decentra.runs.creating.defaults import Task
from decentra.runs.creating.initial_checkpoint import InitialWeights
from decentra.runs.creating.initial_weights import full_weights
from decentra.runs.creating.planning import make_request, plan_run
from decentra.runs.creating.recipe import Sharing, create_run
from decentra.runs.creating.scaling import ModelScale
from decentra.runs.loading import print_plan
from decentra.runs.run_dir import RunDir
from decentra.runtime.transport.limits import MAX_FRAME_BYTES
from decentra.runtime.units import format_bytes
from tests.support.digests import fake_digest
from tests.support.operation_counts import GAMING_PC
from tests.support.pretraining import describe_run
from tests.support.public_data import listed_dataset

LARGE = {"hidden_size": 512, "num_hidden_layers": 4, "moe_intermediate_size": 512}
DATASET = listed_dataset("text")


@cache
def large_model() -> tuple[InitialWeights, ModelSize, ModelScale]:
    config = make_config(LARGE)
    weights = full_weights(config, lambda _name: torch.empty(0))
    size = measure_model_size(build_meta_model(config))
    flops = count_muon_flops(weights.shapes)
    return weights, size, ModelScale(weights.num_parameters, size.active_parameters, 1024, flops)


def planned(num_peers: int, host_up: str = "10mbit", **changes: Any) -> Manifest:
    settings = {
        "name": "plan",
        "model": {"config": LARGE},
        "placement": {},
        "stop": {"peers": num_peers},
        "rounds": {"host_up": host_up},
    }
    request = make_request(Task.PRETRAINING, "async", merge_settings(settings, changes))
    return plan_run(request, *large_model()).manifest


def chosen(num_peers: int, host_up: str, up: str, dataset: Any = DATASET, **given: Any) -> Manifest:
    return planned(num_peers, host_up, rounds={"up": up}, dataset=dataset, codec=given)


@pytest.mark.parametrize(
    ("num_peers", "is_sparser"), [(1, False), (7, False), (8, True), (20, True)]
)
def test_a_slower_uplink_gets_sparser_deltas(num_peers: int, is_sparser: bool) -> None:
    plans = [chosen(num_peers, "10gbit", f"{mbit}mbit") for mbit in (1000, 100, 20, 5, 1)]
    densities = [int(plan.codec_name.removeprefix("topk")) for plan in plans]
    assert densities == sorted(densities, reverse=True)
    assert (densities[-1] < 512) == is_sparser
    assert {plan.experts_per_peer for plan in plans} == {8}


def test_short_dense_rounds_lower_the_outer_rate() -> None:
    plans = [chosen(4, "10gbit", f"{mbit}mbit") for mbit in (1000, 20, 1)]
    assert {plan.codec.updates for plan in plans} == {"int2"}
    fast, medium, slow = (plan.outer.lr for plan in plans)
    assert 1.2 <= fast < medium <= slow <= 1.8
    assert chosen(4, "10gbit", "1gbit", updates="topk512").outer.lr == 1.8
    assert chosen(4, "10gbit", "1gbit", name="topk128").outer.lr == 1.8


def test_the_crowds_learning_rate_needs_the_lower_gain() -> None:
    def plan(**settings: Any) -> Manifest:
        sft = {"per_device_train_batch_size": 4, "max_length": 512}
        return planned(16, "10gbit", rounds={"up": "1gbit", "host_cores": 64}, sft=sft, **settings)

    full_gain = plan(outer={"lr": 1.8, "options": {"momentum": 0.7}})
    other = plan(outer={"optimizer": "nesterov"})
    assert (other.outer.lr, other.outer.options) == (0.7, {"momentum": 0.9})
    assert other.inner_lr == full_gain.inner_lr < plan().inner_lr
    assert plan(outer={"optimizer": "adaptive_nesterov"}).sft == plan().sft
    assert plan(inner={"optimizer": "adamw"}).outer == full_gain.outer


def test_only_a_crowd_with_dense_rounds_gets_a_higher_learning_rate() -> None:
    def rate(num_peers: int, updates: str = "int2") -> float:
        sft = {"per_device_train_batch_size": 4, "max_length": 512}
        codec = {"name": "topk512", "updates": updates}
        settings = {"rounds": {"up": "1gbit", "host_cores": 64}, "stop": {"tokens": 10**9}}
        return planned(num_peers, "10gbit", sft=sft, codec=codec, **settings).inner_lr

    assert rate(1) == rate(6) == rate(16, "topk512")
    assert rate(6) < rate(12) < rate(16) == pytest.approx(16**0.6 / 3 * rate(1), rel=0.1)
    assert rate(64) <= rate(16)


@pytest.mark.slow_variants
@pytest.mark.parametrize("num_peers", [16, 2, 8, 64])
def test_a_better_link_never_gives_longer_rounds(num_peers: int) -> None:
    def round_s(mbit: int, host_mbit: int) -> float:
        manifest = chosen(num_peers, f"{host_mbit}mbit", f"{mbit}mbit")
        return forecast_run(manifest).round_s

    by_peer = [round_s(2**power, 500) for power in range(1, 11)]
    by_host = [round_s(20, 10 * 2**power) for power in range(11)]
    for durations in (by_peer, by_host):
        assert all(later <= earlier for earlier, later in pairwise(durations))
        assert durations[-1] < durations[0] / 2


@pytest.mark.parametrize("up", ["2mbit", "20mbit", "200mbit", "1gbit"])
def test_a_round_is_as_short_as_the_links_the_host_and_five_steps_allow(up: str) -> None:
    manifest = chosen(4, "10gbit", up)
    run = forecast_run(manifest)
    costs = forecast.round_costs(manifest)
    upload_s = costs.peer_upload_s
    assert 0.9 * upload_s <= manifest.rounds.min_interval_s <= upload_s
    assert run.round_s == max(upload_s, costs.host_cpu_s) or run.round_steps == pytest.approx(5)
    assert manifest.stop.rounds is None


def test_planning_validates_the_request_and_the_result_only(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    large_model()
    validated = []
    validate = Manifest.model_validate

    def record(raw: Any, **options: Any) -> Manifest:
        validated.append(raw)
        return validate(raw, **options)

    monkeypatch.setattr(Manifest, "model_validate", record)
    chosen(20, "1gbit", "1mbit")
    assert len(validated) == 2


@pytest.mark.parametrize("num_experts", [8, 6])
def test_the_stated_traffic_covers_few_members_and_adopted_experts(num_experts: int) -> None:
    placement = {"experts_per_peer": num_experts}
    manifest = planned(20, "1gbit", rounds={"up": "1mbit"}, dataset=DATASET, placement=placement)
    rules = resolve(manifest)
    fragments = describe_run(manifest)[1].fragments
    codecs = [get_delta_codec(each, rules.codecs, num_trainers=2) for each in fragments]
    assert manifest.codec_name not in codecs
    most_bytes = sum(map(max_packet_bytes, fragments, codecs, strict=True))

    rows = describe_requirements(manifest)
    page = dict(describe_needs(manifest, new_run_state(rules), None))["Traffic"]
    usual = format_bytes(forecast.round_costs(manifest).delta_bytes)
    for text in (rows["traffic"], page):
        stated_mb = float(text.partition(" MB up")[0])
        assert 0.8 * most_bytes < 1e6 * stated_mb <= most_bytes
        assert f"or {usual} up with" in text
    assert "With fewer than 8 members" in rows["plan"]
    fallback = forecast_run(manifest, forecast.round_costs(manifest).with_few_members())
    assert round(fallback.round_steps) <= 100


def test_the_hourly_traffic_is_stated_in_both_directions_and_fits_the_links(
    capsys: pytest.CaptureFixture[str],
) -> None:
    manifest = planned(4)  # The host's uplink of 4.5 GB per hour is shared by four peers.
    print_plan(manifest, plan_device(GAMING_PC, manifest, PlanRequest()), is_peer=True)
    page = dict(describe_needs(manifest, new_run_state(resolve(manifest)), None))["Traffic"]
    for text in (describe_requirements(manifest)["traffic"], page, capsys.readouterr().err):
        assert "1.12 GB up and 1.12 GB down per hour" in text


def test_a_run_that_shrinks_returns_to_the_densest_deltas(tmp_path: Path) -> None:
    settings = {"dataset": DATASET, "rounds": {"up": "100kbit", "host_up": "1gbit"}}
    manifest = create_run(tmp_path, sharing=Sharing(num_peers=16), settings=settings, dry_run=True)
    fragment = describe_run(manifest)[1].fragments[0]
    codecs = [
        get_delta_codec(fragment, resolve(manifest).codecs, num_trainers=count) for count in (7, 8)
    ]
    assert codecs == ["topk512", manifest.codec_name]
    assert manifest.codec_name != "topk512"


def test_peers_with_their_own_files_keep_the_densest_deltas() -> None:
    assert chosen(20, "10gbit", "1mbit", dataset=None).codec_name == "topk512"


def test_fast_links_get_the_densest_codecs() -> None:
    codec = chosen(2, "10gbit", "1gbit").codec
    assert (codec.name, codec.updates) == ("topk512", "int2")


@pytest.mark.parametrize("num_peers", [4, 20, 64])
def test_a_home_host_gets_sparse_updates(num_peers: int) -> None:
    home = chosen(num_peers, "10mbit", "10mbit")
    assert (home.codec.updates or home.codec_name) == "topk512"
    dense = planned(num_peers, codec={"updates": "int2"})
    assert forecast.round_costs(home).cycle_s < forecast.round_costs(dense).cycle_s


@pytest.mark.parametrize("key", ["per_device_train_batch_size", "gradient_accumulation_steps"])
def test_links_that_keep_up_with_the_organisers_batch_get_the_densest_codecs(key: str) -> None:
    assert planned(16, "100mbit", dataset=DATASET).has_sparse_updates
    manifest = planned(16, "100mbit", dataset=DATASET, sft={key: 1024, "max_length": 1024})
    assert forecast_run(manifest).round_steps == pytest.approx(manifest.rounds.inner_steps)
    assert (manifest.codec.name, manifest.codec.updates) == ("topk512", "int2")
    assert forecast.uplink_warning(manifest) == ""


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
    assert down_bytes(planned(1, codec={"updates": "int2"})) < down_bytes(dense) / 2


def test_senders_are_limited_by_the_hosts_cpu_and_download() -> None:
    def num_senders(**rounds: Any) -> int:
        return resolve(planned(4, rounds=rounds)).pacing.sample_size

    assert num_senders(host_up="10mbit") < num_senders(host_up="1gbit")
    slow_cpu = {"host_up": "10gbit", "host_cores": 1}
    assert num_senders(up="1gbit", **slow_cpu) < num_senders(**slow_cpu)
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
    assert "more rounds give a lower loss" in notes

    options = ("--peers", "32", "--host-upload", "1gbit")
    fast, _ = init(tmp_path / "fast", *options)
    assert fast.codec.updates == "int2"
    assert forecast.uplink_warning(fast) == ""
    assert fast.rounds.max_senders >= 32
    assert forecast.round_costs(fast).rounds_per_cycle == 1

    source = str(RunDir(tmp_path / "fast").toml)
    moved, _ = init(tmp_path / "moved", "--from", source, "--host-upload", "10mbit")
    assert moved.codec == home.codec
    assert moved.outer == home.outer
    assert home.outer.options["momentum"] < fast.outer.options["momentum"]
    own, _ = init(tmp_path / "own", *options, "--set", "codec.updates=topk512")
    assert own.codec.updates == "topk512"
