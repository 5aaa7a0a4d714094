"""Coverage follows the rows that each round was trained on."""

import pytest

from decentra.config import Manifest, StopSpec
from decentra.config.resolve import resolve
from decentra.ids import PeerId
from decentra.protocol import log, participation
from decentra.protocol.messages import DataSize, Role
from decentra.protocol.modes import new_run_state

ANNA = PeerId("anna")


@pytest.mark.parametrize(
    ("rows_by_round", "expected"),
    [([200, 200], 1.0), ([20, 200], 0.55), ([200, 20], 0.55), ([200, 200, 20, 20], 1.0)],
)
def test_a_sample_counts_by_its_rows(rows_by_round: list[int], expected: float) -> None:
    state = new_run_state(
        resolve(Manifest(name="run", mode="sync", stop=StopSpec(epochs=1, rounds=2)))
    )
    entries: list[log.Entry] = [log.Admitted(ANNA, Role.TRAINER, "anna")]
    for number, num_rows in enumerate(rows_by_round, start=1):
        for declared in (4, num_rows):  # she first connects with a wrong file
            entries.append(log.Participant("anna", data_size=DataSize(declared, 50)))
        entries.append(log.Commit((log.CommittedDelta(ANNA, "p", number, 1),), (), number))
    for number, entry in enumerate(entries, start=1):
        state.apply(number, entry)
    assert participation.coverage(state, "anna") == pytest.approx(expected)
