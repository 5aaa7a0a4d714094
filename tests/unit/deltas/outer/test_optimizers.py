"""Outer optimizers are objects that a manifest names. Shapes: N elements of a fragment."""

import tomllib
from pathlib import Path
from typing import Any

import pytest
import torch

import decentra
from decentra.config import parse_settings
from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.outer.inputs import RoundInfo
from decentra.deltas.outer.norms import compute_magnitude
from decentra.deltas.outer.optimizers import (
    BUILT_IN,
    ENTRY_POINT_GROUP,
    Nesterov,
    make_outer_optimizer,
)
from decentra.errors import ConfigError
from decentra.runs.run_dir import RunDir
from tests.support.command_line import REPOSITORY
from tests.support.merging import aggregator_of, only_round
from tests.unit.deltas.compression.helpers import vector
from tests.unit.deltas.outer.two_deltas import (
    ANNA,
    ANNA_N,
    BEN,
    BEN_N,
    FRAGMENT,
    NUM_ELEMENTS,
    delta,
    make_manifest,
    outer_step,
)


def test_nesterov_is_the_sgd_of_torch_on_the_mean_delta() -> None:
    manifest = make_manifest(clipping=False)  # with another optimizer, the state stays exact
    aggregator = aggregator_of(manifest, FRAGMENT, Nesterov(momentum=0.8))
    ours_N = torch.zeros(NUM_ELEMENTS)
    theirs_N = torch.zeros(NUM_ELEMENTS)
    sgd = torch.optim.SGD([theirs_N], lr=0.7, momentum=0.8, nesterov=True)
    for number in range(5):
        anna_N = vector(NUM_ELEMENTS, seed=number)
        result = aggregator.reduce({ANNA: delta(anna_N, 3), BEN: delta(BEN_N, 1)}, RoundInfo())
        ours_N += decode_packet(result.update.packet, FRAGMENT).dense()
        theirs_N.grad = -(3 * anna_N + BEN_N) / 4
        sgd.step()
        torch.testing.assert_close(ours_N, theirs_N)


def test_the_state_takes_as_much_of_a_shortened_step_as_the_weights() -> None:
    aggregator = aggregator_of(make_manifest(), FRAGMENT, Nesterov())
    before_SN = torch.zeros(1, NUM_ELEMENTS)
    aggregator.load_state_dict({"optimizer": before_SN})
    info = RoundInfo(limit=compute_magnitude(ANNA_N / 2, FRAGMENT))
    step_fraction = aggregator.reduce({ANNA: delta(ANNA_N)}, info).update.step_fraction
    assert step_fraction < 0.5
    torch.testing.assert_close(aggregator.state_dict()["optimizer"][0], step_fraction * ANNA_N)
    assert not before_SN.any(), "a round that is not committed can be made again"


@pytest.mark.parametrize("name", BUILT_IN)
def test_the_limit_on_a_slice_holds_with_every_optimizer(name: str) -> None:
    manifest = make_manifest(optimizer=name).model_copy(update={"sft": {"learning_rate": 1e-3}})
    aggregator = aggregator_of(manifest, FRAGMENT)
    result = aggregator.reduce({ANNA: delta(1e6 * ANNA_N)}, only_round({ANNA: 1}))
    assert result.update.magnitude.rms < 0.01


def gain_on_equal_deltas(name: str, lr: float, num_steps: int) -> float:
    deltas = dict.fromkeys([ANNA, BEN, "cleo"], delta(ANNA_N))
    aggregator = aggregator_of(make_manifest(optimizer=name, lr=lr), FRAGMENT)
    update = aggregator.reduce(deltas, only_round(dict.fromkeys(deltas, num_steps))).update
    return update.magnitude.rms / compute_magnitude(ANNA_N, FRAGMENT).rms


@pytest.mark.parametrize("lr", [0.5, 1.0, 2.5])
def test_the_rate_of_a_sum_holds_at_any_length_of_a_slice(lr: float) -> None:
    whitening = gain_on_equal_deltas("whitened_sum", 1.0, 1)
    assert 1.01 < whitening <= 1.501
    for num_steps in (1, 5, 6, 100):
        assert gain_on_equal_deltas("adaptive_sum", lr, num_steps) == pytest.approx(lr)
        whitened = gain_on_equal_deltas("whitened_sum", lr, num_steps)
        assert whitened == pytest.approx(lr * whitening, rel=1e-4)


@pytest.mark.parametrize("name", ["whitened_mean", "adaptive_sum", "whitened_sum"])
def test_a_lone_long_slice_stays_as_it_is(name: str) -> None:
    aggregator = aggregator_of(make_manifest(optimizer=name), FRAGMENT)
    update = aggregator.reduce({ANNA: delta(ANNA_N)}, only_round({ANNA: 100})).update
    assert decode_packet(update.packet, FRAGMENT).dense().equal(ANNA_N)


def test_the_example_adds_an_optimizer_from_outside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    example = REPOSITORY / "peers" / "outer_median"
    project = tomllib.loads((example / "pyproject.toml").read_text())["project"]
    target = project["entry-points"][ENTRY_POINT_GROUP]["median"]
    installed = tmp_path / "outer_median-1.0.dist-info"
    installed.mkdir()
    (installed / "entry_points.txt").write_text(f"[{ENTRY_POINT_GROUP}]\nmedian = {target}\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match="install its package"):
        make_outer_optimizer(resolve(make_manifest(optimizer="median")).aggregation)

    monkeypatch.syspath_prepend(example)
    deltas = {ANNA: delta(ANNA_N), BEN: delta(ANNA_N), "mallory": delta(1e3 * BEN_N)}
    torch.testing.assert_close(outer_step(deltas, optimizer="median"), ANNA_N)


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("outer.optimizer=os", "expected one of mean"),
        ("outer.optimizer=os:system", "outer.optimizer"),
        ("outer.optimizer=adaptive_sum", "--mode sync"),
        ("outer.options.momentum=0.5", "momentum"),
        ("outer.options.lr=0.5", "outer.lr"),
        ("inner.optimizer=muon", "use their own"),
    ],
)
def test_a_setting_without_effect_is_refused(tmp_path: Path, setting: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        decentra.Swarm.create(
            tmp_path / "run",
            torch.nn.Linear(4, 4),
            mode="async",
            settings=parse_settings([setting]),
        )
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, ("whitened_mean", 10, {})),
        ({"rounds": 5}, ("whitened_mean", 10, {})),
        ({"settings": {"outer": {"lr": 1}}}, ("whitened_mean", 1, {})),
        ({"settings": {"outer": {"optimizer": "nesterov"}}}, ("nesterov", 0.7, {"momentum": 0.9})),
    ],
)
def test_a_run_records_the_defaults_of_its_own_optimizer(
    tmp_path: Path, arguments: dict[str, Any], expected: tuple[Any, ...]
) -> None:
    decentra.Swarm.create(tmp_path, torch.nn.Linear(4, 4), **arguments)
    outer = RunDir(tmp_path).manifest().outer
    assert (outer.optimizer, outer.lr, outer.options) == expected


def test_another_optimizer_does_not_inherit_the_settings_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('[outer]\noptimizer = "mean"\nlr = 2.0\n')
    decentra.Swarm.create(
        tmp_path, torch.nn.Linear(4, 4), settings={"outer": {"optimizer": "nesterov"}}
    )
    assert RunDir(tmp_path).manifest().outer.lr == 0.7
