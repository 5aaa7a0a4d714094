"""The status, its tables and the loss plot, from views of the real coordinator."""

import json
from dataclasses import replace
from typing import Any

import pytest

from decentra.averaging.client import RunStatus
from decentra.config import Manifest, ModelSpec
from decentra.config.resolve import resolve
from decentra.ids import Digest, FragmentId, PeerId
from decentra.monitoring.page_data import organiser_details
from decentra.monitoring.plot import plot_curves
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.monitoring.summary import headline
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.log import FragmentState, Rights
from decentra.protocol.messages import Counters, Diagnostics, Goodbye, Heartbeat, Role, SwarmView
from decentra.protocol.modes import new_run_state
from decentra.runtime.units import format_bytes, format_count
from tests.support.coordinating import greet, report, started, submit, with_shares
from tests.support.rendering import rendered

TRAINER = PeerId("12D3KooWTrainer1")
DENSE = FragmentId("dense/0")
EXPERT_0 = FragmentId("expert.0/0")
FRAGMENTS = (DENSE, FragmentId("router/0"), EXPERT_0, FragmentId("expert.1/0"))
INITIAL_WEIGHTS = Digest("0" * 64)
EVALUATED = {"evaluation": "Held-out loss: 1.934."}


def small_run(*, has_trained: bool) -> RunReport:
    """Returns the status of a run with a host and a trainer of expert 0.

    Args:
        has_trained: One delta of the trainer is committed. Otherwise it still gets the weights.
    """
    manifest = Manifest(
        name="small-run",
        model=ModelSpec(num_experts=2),
        initial_checkpoint=dict.fromkeys(FRAGMENTS, INITIAL_WEIGHTS),
    )
    coordinator, _ = started(manifest)
    coordinator.admit(Applicant(TRAINER, Role.TRAINER, "p", "trainer", Rights("t")), 0.0)
    greet(coordinator, TRAINER, 1.0, experts=(0,), has_weights=has_trained)
    coordinator.commit(1.0)
    if has_trained:
        update = report(coordinator, 1, TRAINER, fragment=EXPERT_0, tokens=(500,))
        included = (replace(update.included[0], num_tokens=500),)
        submit(coordinator, replace(update, included=included), 3.0)
    counters = Counters(num_steps=12, num_tokens=900, loss=2.5, state="training")
    coordinator.handle(TRAINER, Heartbeat(5 if has_trained else 0, counters), 5.0)
    return status_of(coordinator, now_s=5.0)


def status_of(coordinator: Coordinator, now_s: float) -> RunReport:
    diagnostics = Diagnostics(coordinator.waits_for(now_s))
    return build_status(
        RunStatus(
            coordinator.manifest, coordinator.state, coordinator.views.complete(), diagnostics
        )
    )


def test_tokens_come_from_the_log_when_a_restarted_host_has_no_counters() -> None:
    dense = FragmentState(DENSE, INITIAL_WEIGHTS, tokens=(700,))
    restarted = Manifest(name="restarted")
    state = new_run_state(resolve(restarted))
    state.fragment_states[DENSE] = dense
    status = build_status(RunStatus(restarted, state, SwarmView()))
    assert status["num_tokens"] == 700


def test_a_connected_peer_does_not_participate_before_its_first_delta() -> None:
    status = small_run(has_trained=False)
    assert status["num_live"] == 2
    assert status["num_participating"] == 0
    assert status["tokens_per_expert"] == [0, 0]


def test_a_delta_of_one_expert_counts_but_completes_no_round() -> None:
    status = small_run(has_trained=True)
    assert status["num_live"] == 2
    assert status["num_participating"] == 1
    assert status["tokens_per_expert"] == [500, 0]
    assert status["loss"] == 2.5
    assert status["num_commits"] == 1
    assert status["contributed"] == {"trainer": 1}
    assert status["num_rounds"] == 0
    assert status["min_expert_rounds"] == 0
    assert status["experts_without_peers"] == [1]


def test_the_status_is_json_and_says_who_trains_what() -> None:
    status = json.loads(json.dumps(small_run(has_trained=True)))
    roles = {peer["name"]: peer["role"] for peer in status["peers"]}
    assert roles == {"host": "storage", "trainer": "trainer"}
    assert [peer["name"] for peer in status["peers"] if peer["is_trusted"]] == ["host"]
    trained_by = {module["module"]: module["trained_by"] for module in status["modules"]}
    assert trained_by == {
        "dense": ["trainer"],
        "router": ["trainer"],
        "expert.0": ["trainer"],
        "expert.1": [],
    }


def test_the_status_says_what_the_run_waits_for_with_names_instead_of_ids() -> None:
    waiting = small_run(has_trained=False)
    training = small_run(has_trained=True)
    assert waiting["waits_for"] == "waiting for trainer to get the weights"
    assert training["waits_for"] == "peers are training; the newest round was 2 s ago"


def test_a_finished_run_has_no_state_column() -> None:
    status = small_run(has_trained=True)
    assert "state" in rendered(status).split()
    status["is_over"] = True
    assert "state" not in rendered(status).split()


@pytest.mark.parametrize("with_modules", [False, True])
def test_the_tables_fit_eighty_columns(with_modules: bool) -> None:
    text = rendered(small_run(has_trained=True), 80, with_modules=with_modules)
    lines = text.splitlines()
    assert "\N{HORIZONTAL ELLIPSIS}" not in text
    assert max(map(len, lines)) <= 80
    assert "small-run: 1 peer is training" in text
    assert "Peers are training; the newest round" in text
    assert "experts that no peer trains: 1" in text
    assert any(line.startswith("expert.1 ") for line in lines) == with_modules


def test_fixed_shares_name_all_owners_and_raise_no_alarm() -> None:
    manifest = with_shares(32, 4)
    coordinator, _ = started(manifest, "anna", "ben")
    coordinator.handle(PeerId("ben"), Goodbye("bye"), 0.0)
    status = status_of(coordinator, now_s=0.0)
    assert status["shares"] == [
        {"peer": "anna", "name": "anna", "experts": list(range(8)), "is_live": True},
        {"peer": "ben", "name": "ben", "experts": list(range(8, 16)), "is_live": False},
    ]
    text = rendered(status, with_modules=True)
    assert organiser_details(status)["shares"] in text
    assert "Owners of experts: anna 0-7; ben 8-15." in text
    assert "Experts without an owner keep the base model's weights: 16-31." in text
    assert "ben (offline)" in text
    assert "away" not in text
    assert "no peer" not in text


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (
            EVALUATED,
            "1 peer is training. 0 rounds done. Held-out loss: 1.934.",
        ),
        (
            {
                "peers": [
                    {"role": "trainer", "is_live": True, "position": 0, "is_non_finite": False}
                ]
            },
            "1 peer is downloading the model. 0 rounds done.",
        ),
        (
            {"peers": []},
            "No peer is training. 0 rounds done; training continues when a peer joins.",
        ),
        (
            {"is_over": True, "num_rounds": 1},
            "The run is finished, with 1 round done. 'decentra pull' downloads the model.",
        ),
        (
            {"is_over": True, **EVALUATED},
            "The run is finished, with 0 rounds done. 'decentra pull' downloads the model. "
            "Held-out loss: 1.934.",
        ),
    ],
    ids=["training", "downloading", "idle", "finished", "finished and evaluated"],
)
def test_the_headline_describes_the_state_of_the_run(changes: Any, expected: str) -> None:
    assert headline(small_run(has_trained=True) | changes) == expected


def test_counts_and_sizes_have_three_digits() -> None:
    counts = [format_count(number) for number in (7, 9_999, 12_345, 1_234_567)]
    assert counts == ["7", "9999", "12.3k", "1.23M"]
    assert (format_count(999_999), format_bytes(999_999)) == ("1M", "1 MB")
    sizes = [format_bytes(num_bytes) for num_bytes in (999, 1_500, 2_500_000, 3_000_000_000)]
    assert sizes == ["999 B", "1.5 kB", "2.5 MB", "3 GB"]


def test_the_plot_has_labels_and_caps_a_diverging_loss() -> None:
    manifest = Manifest(name="$\\frac")
    curves: dict[str, Any] = {
        "peer-1": [(0.0, 5.5), (7200.0, 3.0)],
        "_$x^": [(1.0, 5.4), (9.0, 1e300)],
    }
    plot = plot_curves(manifest, {"loss": curves})
    assert "nats per token" in plot
    assert "round" in plot
    assert "11.1" in plot, "twice the loss of guessing"
    assert "\x1b" not in plot
    assert plot.splitlines()[-1] == "o _$x^   x peer-1"


def test_a_plot_without_curves_says_so() -> None:
    assert "no peer has trained yet" in plot_curves(Manifest(name="new"), {})


def test_the_tables_of_peers_fit_an_ordinary_terminal() -> None:
    manifest = Manifest(name="run", initial_checkpoint={DENSE: INITIAL_WEIGHTS})
    coordinator, _ = started(manifest)
    coordinator.admit(Applicant(TRAINER, Role.TRAINER, "p", "trainer", Rights("t")), 0.0)
    greet(coordinator, TRAINER, 1.0)
    status = status_of(coordinator, now_s=2.0)
    status["tokens_per_expert"] = [0] * 8
    for peer in status["peers"]:
        peer["state"] = "fetching weights"
        peer["route"] = "through host"
        peer["experts"] = [0, 2, 4, 6]
        peer["num_rows"] = 1937
        peer["round_steps"] = 5
    text = rendered(status, width=80)
    for cell in ("fetching weights", "through host", "0,2,4,6", "steps/round"):
        assert cell in text


def test_idle_experts_and_the_steps_of_a_round_are_shown() -> None:
    manifest = Manifest(name="run", initial_checkpoint={DENSE: INITIAL_WEIGHTS})
    coordinator, _ = started(manifest)
    coordinator.admit(Applicant(TRAINER, Role.TRAINER, "p", "trainer", Rights("t")), 0.0)
    greet(coordinator, TRAINER, 1.0)
    counters = Counters(num_steps=60, round_steps=3, stats=TrainingStats(num_idle_experts=7))
    coordinator.handle(TRAINER, Heartbeat(1, counters), 2.0)
    text = rendered(status_of(coordinator, now_s=2.0))
    assert "idle experts, summed over all layers: 7" in text
    assert "steps/round" in text
    assert "--set rounds.inner_steps=5" in text
