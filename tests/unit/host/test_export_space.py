"""The organiser learns early whether the exports fit."""

import math
from dataclasses import replace

from decentra.host.export_space import ExportSpace, count_planned_exports
from tests.support.guest_runs import GuestRun

GB = 10**9
ROOMY = ExportSpace(2 * GB, 110 * GB, 10 * GB, num_exported=0, num_planned=50, num_stored=50)


def test_the_exports_are_counted_from_the_start_of_the_run() -> None:
    run = GuestRun("anna")  # of 1,000 rounds
    assert count_planned_exports(run.state, 50) == 20
    assert count_planned_exports(run.state, None) == 1
    for _ in range(60):
        run.close_round({"anna": 1})
    assert count_planned_exports(run.state, 50) == 19


def test_exports_that_just_fit_raise_no_alarm() -> None:
    assert ROOMY.disk_warning() == ROOMY.hub_warning() == ""


def test_the_disk_must_keep_its_reserve_and_deleted_exports_still_count_on_the_hub() -> None:
    assert "49 more exports of 2" in replace(ROOMY, reserved_bytes=11 * GB).disk_warning()
    pruned = replace(ROOMY, free_bytes=20 * GB, num_exported=10, num_stored=3)
    assert pruned.disk_warning() == ""
    assert "40 more exports" in pruned.hub_warning()


def test_a_run_without_a_budget_is_warned_once_few_exports_fit() -> None:
    endless = replace(ROOMY, num_planned=math.inf, num_stored=math.inf)
    assert "no budget" in endless.disk_warning()
    assert replace(endless, export_bytes=1000).disk_warning() == ""
