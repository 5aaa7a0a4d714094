"""Every topic of ``make acceptance`` with one seed and a few steps: what it calls is still there.
Only relations that hold at any size are judged.
"""

from __future__ import annotations

import pytest

from tests.acceptance import adaptive, modularity

AT_ANY_SIZE = ("copy:", "twice as many copies:")


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_every_topic_runs() -> None:
    rows = modularity.run([1], {**modularity.TOPICS, **adaptive.TOPICS}, 4, 1, num_windows=2)
    judged = [row for row in rows if any(words in row.relation for words in AT_ANY_SIZE)]
    assert len(judged) == 2
    assert [(row.relation, row.value) for row in judged if not row.holds] == []
