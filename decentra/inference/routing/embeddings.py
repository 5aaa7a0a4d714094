"""The file in an adapter's folder with the embeddings of its owner's questions.

It also has the embedding of one fixed sentence, which shows whether two machines had the same
encoder. The encoder's name in it is only for messages: a friend's file never chooses a model.

Shapes: N questions, D width of an embedding.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor
from torch.nn.functional import normalize

from decentra.config import ColumnMap
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.errors import ConfigError, DataError, IntegrityError
from decentra.hub.files import EMBEDDINGS_FILE
from decentra.inference.routing.encoder import SentenceEncoder
from decentra.runtime import activity
from decentra.train.rows.order import key_of

MAX_EXAMPLES = 2000
PROBE = "Which encoder has read this sentence?"
MAX_PROBE_DISTANCE = 0.01


@activity.step("embedding the questions")
def embed_questions(
    encoder: SentenceEncoder, data: Sequence[str | Path], columns: ColumnMap | None = None
) -> bytes:
    """Returns the file for each prompt, each message of a user, and each line of plain text.

    Args:
        encoder: That of the library.
        data: As for `decentra join`.
        columns: What the columns of a table mean.

    Raises:
        DataError: The data cannot be read, or has no question.
    """
    report = RowReport()
    questions = _sample_distinct(_read_questions(data, columns, report))
    if report.unread or report.left_out:
        activity.print_line(str(report))
    if not questions:
        raise DataError(f"{data[0]} has no question to route by; {report}")
    if len(questions) == MAX_EXAMPLES:
        activity.print_line(f"{data[0]}: routing uses a sample of {MAX_EXAMPLES:,} questions")
    tensors = {"questions": encoder.embed(questions).half(), "probe": encoder.embed([PROBE])}
    path = Path(encoder.name)
    name = path.name if path.is_absolute() else encoder.name
    return safetensors.torch.save(tensors, {"encoder": name})


def read_embeddings(folder: Path, encoder: SentenceEncoder) -> Tensor:
    """Returns the embeddings in an adapter's folder, each of length 1, fp32 [N, D].

    Raises:
        ConfigError: There are none, or they are from another encoder.
        IntegrityError: The file is damaged.
    """
    path = folder / EMBEDDINGS_FILE
    if not path.is_file():
        raise ConfigError(
            f"{folder} has no embeddings of its questions. Give those with --data, "
            "or have its owner run 'decentra library embed'"
        )
    try:
        with safetensors.safe_open(path, framework="pt") as file:
            name = (file.metadata() or {}).get("encoder")
            probe_1D = file.get_tensor("probe")
            questions_ND = file.get_tensor("questions")
    except safetensors.SafetensorError as error:
        raise IntegrityError(f"{path} is damaged ({error}); get it again") from None

    expected_1D = encoder.embed([PROBE])
    is_comparable = probe_1D.shape == expected_1D.shape and probe_1D.dtype == expected_1D.dtype
    if not (is_comparable and torch.dist(probe_1D, expected_1D) < MAX_PROBE_DISTANCE):
        raise ConfigError(
            f"{path}: expected embeddings of the encoder {encoder.name}, got those of "
            f"{name!r:.200}. The owners and the library need the same --encoder"
        )
    has_rows = questions_ND.shape[1:] == probe_1D.shape[1:] and questions_ND.dtype == torch.half
    if not (has_rows and 0 < len(questions_ND) <= MAX_EXAMPLES and questions_ND.isfinite().all()):
        raise IntegrityError(f"{path}: expected 1 to {MAX_EXAMPLES} finite embeddings in fp16")
    return normalize(questions_ND.float())


def _read_questions(
    data: Sequence[str | Path], columns: ColumnMap | None, report: RowReport
) -> Iterator[str]:
    for row in read_rows(data, report, columns):
        report.add(row.origin, skip_reason=row.skip_reason)
        texts = [*row.questions, *row.values.get("text", "").splitlines()]
        yield from filter(None, map(str.strip, texts))


def _sample_distinct(questions: Iterable[str]) -> list[str]:
    """Keeps those with the lowest hashes, so neither order nor repeats change the sample."""
    by_key: dict[int, str] = {}
    for question in questions:
        by_key[key_of(question)] = question
        if len(by_key) > 2 * MAX_EXAMPLES:
            by_key = dict(heapq.nsmallest(MAX_EXAMPLES, by_key.items()))
    return [question for _, question in heapq.nsmallest(MAX_EXAMPLES, by_key.items())]
