"""`status` and the model card name a peer whose own held-out loss has not fallen."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from decentra.averaging.client import RunStatus
from decentra.config import Manifest, RunKind
from decentra.monitoring.page_data import organiser_details
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.protocol import log
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.messages import Diagnostics
from decentra.runs.learning import NOT_IMPROVED
from decentra.runs.run_losses import read_losses
from tests.support.rendering import rendered
from tests.unit.monitoring.evaluating_run import DENSE_RUN, EvaluatingRun
from tests.unit.protocol.test_results import ANNA, BEN, close_round, score, sync_run, trained

CUSTOM_RUN = DENSE_RUN.model_copy(update={"kind": RunKind.CUSTOM})
OLD_CUSTOM_RUN = CUSTOM_RUN.model_copy(update={"format": 14})
ROUNDS = (1, 5, 10, 15, 20, 25)
FALLING = (4.4, 3.0, 2.5, 2.2, 2.1, 2.0)
Curve = Sequence[float | None]  # None before the peer has joined


def train(
    folder: Path, curve: Curve, manifest: Manifest = DENSE_RUN, others: Curve = FALLING
) -> EvaluatingRun:
    """gus reports this curve. The custom loops cannot evaluate the initial weights.

    In an old run, they report their first loss as the initial one.
    """
    run = EvaluatingRun(folder, manifest)
    for index, number in enumerate(ROUNDS[: len(curve)]):
        run.advance_to(number)
        for name, losses in {"dora": others, "fred": others, "gus": curve}.items():
            initial = next(filter(None, losses)) if manifest is OLD_CUSTOM_RUN else 4.5
            initial = None if manifest is CUSTOM_RUN else initial
            if losses[index] is not None:
                run.report(name, number, losses[index], initial_loss=initial)
    return run


def warning_of(run: EvaluatingRun) -> str:
    """Returns the warning of `status`, after checking that the model card has the same one."""
    state = run.coordinator.state
    warning = run.status()["warnings"].get("no_improvement", "")
    assert (
        read_losses(run.coordinator.manifest, state).model_warning(run.log.read(), state.num_rounds)
        == warning
    )
    return warning


def test_every_screen_names_the_peer_whose_loss_has_risen(tmp_path: Path) -> None:
    run = train(tmp_path, (4.6, 6.0, 7.0, 8.0, 8.6))
    warning = warning_of(run)
    assert warning.startswith(f"{NOT_IMPROVED} gus (loss 4.500 to 8.600). ")
    assert warning in rendered(run.status(), width=600)
    assert warning == organiser_details(run.status())["warning"]
    assert not read_losses(run.coordinator.manifest, run.coordinator.state).model_warning(
        run.log.read(), 5
    ), "too early to tell"


@pytest.mark.parametrize(
    ("curve", "manifest", "is_reported"),
    [
        pytest.param((4.5, 4.49, 4.5, 4.49), DENSE_RUN, True, id="flat"),
        pytest.param((4.6, 6.0, 7.0), DENSE_RUN, False, id="early rounds"),
        pytest.param((4.4, 4.3, 4.2, 4.1, 4.7), DENSE_RUN, False, id="one spike"),
        pytest.param((4.6, 6.0, 7.0, 6.0, 4.0), DENSE_RUN, False, id="recovered"),
        pytest.param((None, None, None, None, 8.0, 7.0), DENSE_RUN, False, id="just joined"),
        pytest.param((None, None, 8.0, 8.1, 8.2), DENSE_RUN, True, id="joined long ago"),
        pytest.param((4.4, 4.4, 4.4, 4.4), CUSTOM_RUN, True, id="flat in a custom loop"),
        pytest.param((0.1, 0.1, 0.11, 0.11), CUSTOM_RUN, False, id="learned in round 1"),
        pytest.param((None, None, 2.6, 2.7, 2.7, 2.7), CUSTOM_RUN, False, id="joined a plateau"),
        pytest.param((None, None, 2.6, 3.5, 4.0, 4.2), CUSTOM_RUN, True, id="joined and rose"),
        pytest.param((4.4, 4.4, 4.4, 4.4), OLD_CUSTOM_RUN, True, id="flat in an old run"),
        pytest.param((None, None, 2.6, 2.7, 2.7, 2.7), OLD_CUSTOM_RUN, False, id="an old plateau"),
    ],
)
def test_only_a_lasting_lack_of_gain_is_reported(
    curve: Curve, manifest: Manifest, is_reported: bool, tmp_path: Path
) -> None:
    assert bool(warning_of(train(tmp_path, curve, manifest))) == is_reported


def test_a_restart_of_an_old_peer_does_not_erase_a_gain(tmp_path: Path) -> None:
    run = train(tmp_path, (5.0, 4.0, 3.0), OLD_CUSTOM_RUN)
    for number in (15, 20, 25):
        run.advance_to(number)
        run.report("gus", number, 3.0, initial_loss=3.0)
    assert not warning_of(run)


def test_if_no_loss_falls_the_warning_waits_for_the_warm_up(tmp_path: Path) -> None:
    flat = (4.5, 4.51, 4.5, 4.51)
    for budget, is_reported in ((1000, False), (30, True)):
        stop = DENSE_RUN.stop.model_copy(update={"rounds": budget})
        run = train(tmp_path / str(budget), flat, DENSE_RUN.model_copy(update={"stop": stop}), flat)
        assert ("No peer's loss has clearly fallen" in warning_of(run)) == is_reported


def test_a_healthy_status_has_one_record_for_each_peer(tmp_path: Path) -> None:
    assert len(train(tmp_path, FALLING).log.newest()) == 3


def status_of(coordinator: Coordinator) -> RunReport:
    return build_status(
        RunStatus(
            coordinator.manifest, coordinator.state, coordinator.views.complete(), Diagnostics()
        )
    )


def test_a_synchronous_run_reports_it_while_training_and_once_at_its_end() -> None:
    coordinator = trained([2.0], sync_run(num_rounds=6))
    warnings = []
    for _ in range(2):
        close_round(coordinator)
        score(coordinator, ANNA, 2.2)
        score(coordinator, BEN, 1.0)
        warnings.append(status_of(coordinator)["no_improvement"])
        close_round(coordinator)
    assert not warnings[0]
    assert warnings[1].startswith(f"{NOT_IMPROVED} anna (loss 2.000 to 2.200). ")
    assert read_losses(coordinator.manifest, coordinator.state).model_warning([], 4) == warnings[1]

    coordinator.command(log.Stopping("enough"), 0.0)
    score(coordinator, ANNA, 2.2)
    score(coordinator, BEN, 1.0)
    status = status_of(coordinator)
    assert status["warnings"]["no_improvement"].startswith(f"{NOT_IMPROVED} anna.")
    assert rendered(status, width=600).count(NOT_IMPROVED) == 1
    assert str(organiser_details(status)).count(NOT_IMPROVED) == 1
