"""The file in which a host keeps the metrics that its trainers have reported."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from decentra.errors import RejectedPayload
from decentra.protocol import serialization
from decentra.protocol.evaluation import PeerEvaluation
from decentra.storage.files import Folder

EVALUATIONS_FILE = "evaluations.log"
_RECORDS_BY_TAG = serialization.classes_by_tag(PeerEvaluation)


def read_evaluations(folder: Folder) -> list[PeerEvaluation]:
    """Returns the evaluations that a host's folder has, skipping damaged lines."""
    content = folder.read(EVALUATIONS_FILE) or b""
    evaluations = []
    for line in content.split(b"\n"):
        with suppress(RejectedPayload):
            evaluations.append(serialization.unpack(line, _RECORDS_BY_TAG))
    return evaluations


def encode_evaluations(evaluations: Sequence[PeerEvaluation]) -> bytes:
    """Returns lines for that file."""
    # The line break comes first, so that a torn write does not damage the next line.
    return b"".join(b"\n" + serialization.pack(evaluation) for evaluation in evaluations)
