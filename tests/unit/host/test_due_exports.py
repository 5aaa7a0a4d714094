"""The newest export never keeps weights that a rollback has discarded."""

from pathlib import Path

from decentra.host.publishing import DONE_FILE, Publisher, PublishingOptions
from decentra.runs.run_dir import RunDir
from decentra.runtime.logs import LogEvents
from tests.support.guest_runs import GuestRun


def test_a_rollback_is_exported_once_even_if_only_the_final_model_is_wanted(tmp_path: Path) -> None:
    run = GuestRun("anna")
    options = PublishingOptions(repository="olga/town")
    publisher = Publisher(RunDir(tmp_path), run.state, LogEvents(), options)

    def export(name: str) -> None:
        (publisher.folder / name).mkdir(parents=True)
        (publisher.folder / name / DONE_FILE).touch()

    for _ in range(3):
        run.close_round({"anna": 1})
    export("checkpoint-000002-final")
    assert publisher.due_name() == ""
    run.roll_back(1)
    assert publisher.due_name() == "checkpoint-000001-rollback-1"
    export(publisher.due_name())
    assert publisher.due_name() == ""
