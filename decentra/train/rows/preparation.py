"""Converts a peer's data into tokenized datasets by reading, encoding, splitting and packing it.

A row is one example of the dataset, and held-out rows form the validation set. A row's key is a
hash of its contents. The split and the order depend on the keys, so editing or reordering the data
barely changes them. A piece is a tokenized sequence before packing: a chat, a completion or one
window of a document.

The split does not depend on the run, so the data of an earlier version of the model yields the rows
that this version held out. These form an *earlier set*, which is validated and never trained on.

No piece is trained on if it has the key or the tokens of a validation piece.

The tokens are stored in an anonymous temporary file, which other users cannot open and which is
deleted when the process exits or is killed. Only a few numbers per row are kept in memory.

Shapes: P pieces.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any
from uuid import uuid4

import numpy as np
from numpy.typing import NDArray
lazy import pyarrow as pa
lazy from datasets import Dataset, concatenate_datasets

from decentra.config import ColumnMap
from decentra.config.columns import skips_bad_rows
from decentra.config.peer import EarlierData
from decentra.config.prompt_format import PromptFormat, most_common_format
from decentra.data.normalize import DataRow
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.data.splits import MIN_ROWS_TO_HOLD_OUT, count_held_out_rows
from decentra.errors import DataError
from decentra.runtime import activity
from decentra.train.rows.batches import encode_rows
from decentra.train.rows.encoding import EncodedRow, RowEncoder, TokenSequence
from decentra.train.rows.inspection import count_tokens
from decentra.train.rows.order import hash_value, read_column, spread_copies
from decentra.train.rows.overlap import ValidationPieces
from decentra.train.rows.packing import cut_into_pieces, make_batches, pack, pack_pieces
from decentra.train.rows.prompts import count_formats, has_chats
from decentra.train.rows.token_files import map_tokens, releasing_pages

MIN_TOKENS_TO_HOLD_OUT = 8192  # With packing, data with fewer tokens gets no validation split.
MAX_VALIDATION_ROWS = 256  # Kept small because the other peers wait during validation.
BOOKKEEPING_COLUMNS = ["key", "is_packed", "is_joined"]
PROGRESS_INTERVAL_S = 5.0
BATCH_TOKENS = 250_000


@dataclass(frozen=True)
class PreparedRows:
    """A peer's tokenized training and validation sets, as returned by `Run.prepare_rows`.

    Attributes:
        train: A `datasets.Dataset` with `input_ids` and `labels` columns, for a `trl.SFTTrainer`
            with `skip_prepare_dataset`. With `packing`, it also has a `seq_lengths` column. The
            `key` and `is_packed` columns are used by `order.shuffled_rows`.
        held_out: The validation dataset, or None if no rows are held out.
        report: Statistics on the rows that were read, skipped and truncated.
        example: The first usable row, before it is packed with other rows.
        prompt_format: The most common format among the usable rows, to pass to `Swarm`.
        held_out_notice: A message for the user that describes the validation rows, including how
            many rows are excluded from training.
        has_chats: Whether any usable row is a chat.
        earlier_sets: The validation datasets of earlier versions, by name.
        has_earlier_text: Whether one of those was split from plain text, and so depends on the
            length of the windows.
    """

    train: Any
    held_out: Any
    report: RowReport
    example: TokenSequence
    prompt_format: PromptFormat | None
    held_out_notice: str
    has_chats: bool = False
    earlier_sets: Mapping[str, Any] = field(default_factory=dict)
    has_earlier_text: bool = False


@dataclass(frozen=True)
class _Pieces:
    """Tokenized data before it is split and packed.

    Attributes:
        table: A `datasets.Dataset` with one piece per row.
        keys_P: The key of each piece.
        report: Statistics on the rows that were read.
        example: The first usable row.
        formats: The number of usable rows in each prompt format.
        min_rows: The number of rows below which none are held out.
        withheld_keys: The keys of the rows that are left out, but keep their place in the split.
    """

    table: Any
    keys_P: NDArray[np.int64]
    report: RowReport
    example: TokenSequence
    formats: Counter[PromptFormat]
    min_rows: int
    withheld_keys: NDArray[np.int64]

    @property
    def all_keys(self) -> NDArray[np.int64]:
        """The keys of the pieces, followed by the withheld keys."""
        return np.concatenate([self.keys_P, self.withheld_keys])


@dataclass
class _EarlierSets:
    """The validation sets of earlier versions, with the keys that a new split must respect.

    Attributes:
        datasets: The validation datasets, by name.
        seen_keys: The keys of all earlier data. Most of these rows have been trained on.
        validation: The pieces that must not be trained on.
        has_split_text: Whether a set was split from plain text.
    """

    datasets: dict[str, Any] = field(default_factory=dict)
    has_split_text: bool = False
    seen_keys: NDArray[np.int64] = field(default_factory=lambda: np.empty(0, np.int64))
    validation: ValidationPieces = field(default_factory=ValidationPieces)


def prepare_rows(
    data: Sequence[str | Path],
    encoder: RowEncoder,
    folder: Path,
    columns: ColumnMap | None = None,
    on_example: Callable[[TokenSequence], None] | None = None,
    *,
    holds_out: bool = True,
    eval_data: Sequence[str | Path] = (),
    earlier: Sequence[EarlierData] = (),
    memorises: bool = False,
) -> PreparedRows:
    """Tokenizes, splits and packs a peer's data, and reports progress on stderr.

    Args:
        data: Files, directories, or Hugging Face Hub dataset IDs.
        encoder: The row encoder with the run's tokenizer and settings.
        folder: A folder on the disk where the temporary token files should be stored.
        columns: The `--columns` option, with the roles of columns and the options for bad rows.
        on_example: A callback that receives the first usable row before all data has been read.
        holds_out: Whether to hold out validation rows. If False, all rows are used for training.
        eval_data: Separate validation data, whose rows are excluded from training.
        earlier: The data of earlier versions, oldest first. Their validation rows are excluded from
            training, and only rows that they lack are held out.
        memorises: Whether every row must be learned, so that validation rows are trained on too.

    Raises:
        DataError: If the data cannot be read, more than a few rows fail, no row is left to
            train on, or an earlier version has no validation rows.
        IntegrityError: If the template or the tokenizer exceeds its resource limits.
    """
    earlier_sets = _prepare_earlier_sets(earlier, encoder, folder, columns)
    pieces = _read_pieces(data, encoder, folder, columns, on_example)

    validation = earlier_sets.validation
    held_out = None
    notice = "no rows are held out, so there is no held-out loss"
    if eval_data:
        eval_pieces = _read_pieces(eval_data, encoder, folder, columns)
        validation.add(eval_pieces.table)
        held_out, notice = _use_for_validation(eval_pieces, encoder, folder)
    elif holds_out:
        indices = _hold_out(pieces, earlier_sets.seen_keys, encoder.window_tokens)
        validation.add(pieces.table, indices)
        held_out = _pack_held_out(pieces, indices, encoder, folder)
        notice = _describe_held_out(len(indices), is_new=bool(earlier))

    is_validated_P = validation.find(pieces.table)
    if eval_data and is_validated_P.any():
        effect = "trained on, since the run memorises" if memorises else "excluded from training"
        notice += f"\n{is_validated_P.sum()} rows of --data are validation rows, and are {effect}"
    return replace(
        _finish(pieces, memorises | ~is_validated_P, held_out, encoder, folder),
        held_out_notice=notice,
        earlier_sets=earlier_sets.datasets,
        has_earlier_text=earlier_sets.has_split_text,
    )


def prepare_peers(
    data: Mapping[str, str | Path],
    test_data: Sequence[str | Path],
    encoder: RowEncoder,
    folder: Path,
    columns: ColumnMap | None = None,
) -> dict[str, PreparedRows]:
    """Like `prepare_rows` for each peer of a simulation, none of which trains on a scored row.

    Args:
        data: The location of each peer's data, keyed by name. Each peer holds out its own rows.
        test_data: The locations of the test rows.
        encoder: As for `prepare_rows`.
        folder: As for `prepare_rows`.
        columns: As for `prepare_rows`.
    """
    validation = ValidationPieces()
    for location in test_data:
        validation.add(_read_pieces([location], encoder, folder, columns).table)
    splits = {}
    for name, location in data.items():
        pieces = _read_pieces([location], encoder, folder, columns)
        indices = _hold_out(pieces, np.empty(0, np.int64), encoder.window_tokens)
        validation.add(pieces.table, indices)
        splits[name] = pieces, indices

    prepared = {}
    for name, (pieces, indices) in splits.items():
        is_scored_P = validation.find(pieces.table)
        notice = f"{len(indices)} held out"
        if num_others := is_scored_P.sum() - np.isin(pieces.keys_P, pieces.keys_P[indices]).sum():
            notice += f", {num_others} not trained on since they are test or held-out rows"
        held_out = _pack_held_out(pieces, indices, encoder, folder)
        rows = _finish(pieces, ~is_scored_P, held_out, encoder, folder)
        prepared[name] = replace(rows, held_out_notice=notice)
    return prepared


def _finish(
    pieces: _Pieces,
    is_trained_P: NDArray[np.bool_],
    held_out: Any,
    encoder: RowEncoder,
    folder: Path,
) -> PreparedRows:
    if not is_trained_P.any():
        raise DataError(
            "no rows are left to train on, because all of them are validation or test rows. Pass "
            "only separate rows to --eval-data, --earlier-eval-data or --test, and an earlier "
            "version's training data to --earlier-data. To learn rows by heart, use --memorise"
        )
    train = _pack_by_key(pieces.table, np.flatnonzero(is_trained_P), encoder, folder)
    return PreparedRows(
        train=train.remove_columns("is_joined"),
        held_out=held_out,
        report=pieces.report,
        example=pieces.example,
        prompt_format=most_common_format(pieces.formats),
        held_out_notice="",
        has_chats=has_chats(pieces.formats),
    )


def _pack_held_out(
    pieces: _Pieces, indices: NDArray[np.intp], encoder: RowEncoder, folder: Path
) -> Any:
    if not len(indices):
        return None
    return _pack_by_key(pieces.table, indices, encoder, folder).remove_columns(BOOKKEEPING_COLUMNS)


def _describe_held_out(num_rows: int, *, is_new: bool) -> str:
    if not num_rows:
        return f"too few {'new ' * is_new}rows for a held-out set, so there is no held-out loss"
    return (
        f"{num_rows} rows are held out for validation and excluded from training. "
        "Use --eval-data to choose other rows instead, or none"
    )


def _use_for_validation(pieces: _Pieces, encoder: RowEncoder, folder: Path) -> tuple[Any, str]:
    """Returns the validation set from the pieces of `--eval-data`, and a notice."""
    rows = _pack_by_key(pieces.table, np.arange(len(pieces.keys_P)), encoder, folder)
    notice = f"{len(rows)} rows of --eval-data are used for validation; {pieces.report}"
    if len(rows) > MAX_VALIDATION_ROWS:
        notice = f"a sample of {MAX_VALIDATION_ROWS} of the {notice}"
    return _sample(rows).remove_columns(BOOKKEEPING_COLUMNS), notice


def _read_pieces(
    data: Sequence[str | Path],
    encoder: RowEncoder,
    folder: Path,
    columns: ColumnMap | None,
    on_example: Callable[[TokenSequence], None] | None = None,
) -> _Pieces:
    report = RowReport()
    rows = read_rows(data, report, columns, needs_text=not encoder.tokenizer.chat_template)
    formats: Counter[PromptFormat] = Counter()
    encoded = count_formats(encode_rows(rows, encoder, folder), formats)
    withheld_keys: list[int] = []
    usable = filter_usable(_note_withheld(encoded, withheld_keys), report)
    first = next(usable, None)
    if first is None:
        raise DataError(f"no usable training rows; {report}")
    example = next(pack([first], encoder))
    if on_example is not None:
        on_example(example)
    table = store_sequences(cut_into_pieces(chain([first], usable), encoder), folder)
    if not skips_bad_rows(columns):
        report.check_few_failed()

    min_rows = MIN_ROWS_TO_HOLD_OUT
    window_tokens = encoder.window_tokens
    if window_tokens and (encoder.is_packing or (first.is_text and encoder.joins_documents)):
        min_rows = MIN_TOKENS_TO_HOLD_OUT // window_tokens
    keys_P = read_column(table, "key")
    withheld = np.array(withheld_keys, np.int64)
    return _Pieces(table, keys_P, report, example, formats, min_rows, withheld)


def _note_withheld(
    rows: Iterable[tuple[DataRow, EncodedRow]], keys: list[int]
) -> Iterator[tuple[DataRow, EncodedRow]]:
    """Yields all rows, and appends the key of each that is skipped but keeps its place."""
    for row, encoded in rows:
        if encoded.keeps_place:
            keys.append(hash_value(row.split_values or row.values))
        yield row, encoded


def _prepare_earlier_sets(
    earlier: Sequence[EarlierData], encoder: RowEncoder, folder: Path, columns: ColumnMap | None
) -> _EarlierSets:
    """Repeats each earlier version's split, in the order in which the versions were trained."""
    sets = _EarlierSets()
    for version in earlier:
        pieces = _read_pieces(version.eval_data or version.data, encoder, folder, columns)
        indices = np.arange(len(pieces.keys_P))
        if not version.eval_data:
            indices = _hold_out(pieces, sets.seen_keys, encoder.window_tokens)
            sets.has_split_text |= any(fmt.kind == "text" for fmt in pieces.formats)
        if not len(indices):
            raise DataError(
                f"--earlier-data {version.name}: this data has too few rows of its own for any to "
                "have been held out. Pass the versions oldest first, each with all of its data, "
                "and omit one to which you added few or no rows. Or pass rows that were never "
                f"trained on with --earlier-eval-data {version.name}=PATH"
            )
        rows = _sample(_pack_by_key(pieces.table, indices, encoder, folder))
        sets.datasets[version.name] = rows.remove_columns(BOOKKEEPING_COLUMNS)
        activity.print_line(
            f"earlier set {version.name}: {len(rows)} rows are used for validation; {pieces.report}"
        )
        sets.validation.add(pieces.table, indices)
        sets.seen_keys = np.union1d(sets.seen_keys, pieces.all_keys)
        if version.data and version.eval_data:
            trained = _read_pieces(version.data, encoder, folder, columns)
            sets.seen_keys = np.union1d(sets.seen_keys, trained.all_keys)
    return sets


def _sample(rows: Any) -> Any:
    """Returns at most `MAX_VALIDATION_ROWS` rows, preferring those with the lowest keys."""
    if len(rows) <= MAX_VALIDATION_ROWS:
        return rows
    return rows.select(np.argsort(read_column(rows, "key"))[:MAX_VALIDATION_ROWS])


def check_rows_fit(report: RowReport, encoder: RowEncoder, *, is_length_dynamic: bool) -> None:
    """Raises DataError if too many rows exceed a `max_length` that nobody has chosen.

    Args:
        report: The statistics of the encoded rows.
        encoder: The encoder that encoded them.
        is_length_dynamic: Whether `max_length` is the model's context length, which every row must
            fit. Otherwise it is the length that an earlier format implies, which half of them must
            fit.
    """
    limit = encoder.describe_limit()
    dropped = [tally for reason, tally in report.left_out.items() if reason.endswith(limit)]
    num_dropped = sum(tally.num_rows for tally in dropped)
    num_too_long = report.num_cut + num_dropped
    num_rows = report.num_read - report.num_left_out + num_dropped
    if num_too_long <= (0 if is_length_dynamic else num_rows // 2):
        return
    kind = "the model's context" if is_length_dynamic else "the default"
    hint = "Shorten or remove them" if is_length_dynamic else "Pass a larger --sft max_length=N"
    origin = [*report.cut.values(), *dropped][0].origins[0]
    raise DataError(
        f"{num_too_long} of {num_rows} rows are longer than {kind} of {encoder.max_length} tokens "
        f"(such as {origin}), so the model would not learn how their answers end. {hint}, or "
        f"pass --sft max_length={encoder.max_length} to truncate them"
    )


def filter_usable(
    rows: Iterable[tuple[DataRow, EncodedRow]], report: RowReport
) -> Iterator[EncodedRow]:
    """Records each row in the report and yields the usable rows.

    All sequences from the same row are assigned the same `key`.
    """
    printed_at = time.monotonic()
    for row, encoded in rows:
        add_to_report(report, row.origin, encoded)
        if time.monotonic() > printed_at + PROGRESS_INTERVAL_S:
            activity.print_line(f"preparing rows: {report.num_read} so far")
            printed_at = time.monotonic()
        for sequence in encoded.sequences:
            # The tokens are not hashed, because they differ between the models of two versions.
            sequence["key"] = hash_value(row.split_values or row.values)
        if encoded.sequences:
            yield encoded


def add_to_report(report: RowReport, origin: str, row: EncodedRow) -> None:
    """Records a row in the report, including whether it was skipped, truncated or modified."""
    report.add(
        origin,
        skip_reason=row.skip_reason,
        is_failure=row.is_failure,
        cut_reason=row.cut_reason,
        notes=row.notes,
    )


def _hold_out(
    pieces: _Pieces, seen_keys: NDArray[np.int64], length: int | None
) -> NDArray[np.intp]:
    """Returns the indices of the pieces to hold out, with one piece per key.

    The rows with the lowest keys are held out, so adding a row barely changes the split. Rows with
    `seen_keys` are ignored, because an earlier version may have been trained on them.
    """
    sorted_keys, first_indices = np.unique(pieces.all_keys, return_index=True)
    candidates = first_indices[~np.isin(sorted_keys, seen_keys)]
    if not len(candidates):
        return candidates
    is_packed = read_column(pieces.table, "is_packed")
    sizes_in_rows = np.where(is_packed, count_tokens(pieces.table) / (length or 1), 1.0)
    # The length of a withheld row is unknown, and matters only with packing.
    withheld_sizes = np.full(len(pieces.withheld_keys), sizes_in_rows.mean())
    sizes_in_rows = np.concatenate([sizes_in_rows, withheld_sizes])
    cumulative_rows = np.cumsum(sizes_in_rows[candidates])
    num_rows = count_held_out_rows(math.ceil(cumulative_rows[-1]), pieces.min_rows)
    chosen = candidates[: np.searchsorted(cumulative_rows, num_rows, side="right")]
    return chosen[chosen < len(pieces.keys_P)]


def _pack_by_key(
    pieces: Any, indices_P: NDArray[np.intp], encoder: RowEncoder, folder: Path
) -> Any:
    """Packs some pieces in key order, so that the result does not depend on the file order."""
    is_packed_P = read_column(pieces, "is_packed")[indices_P]
    if not is_packed_P.any():
        return pieces.select(indices_P)
    keys_P = spread_copies(read_column(pieces, "key")[indices_P])
    order_P = np.argsort(keys_P)

    def read_piece(position: np.intp) -> TokenSequence:
        (piece,) = pieces.data.fast_slice(int(indices_P[position]), 1).to_pylist()
        return {**piece, "key": int(keys_P[position])}

    ordered_pieces = releasing_pages(map(read_piece, order_P[is_packed_P[order_P]]))
    packed = store_sequences(pack_pieces(ordered_pieces, encoder), folder)
    if is_packed_P.all():
        return packed
    return concatenate_datasets([pieces.select(indices_P[~is_packed_P]), packed])


def store_sequences(sequences: Iterable[TokenSequence], folder: Path) -> Any:
    """Stores sequences in a memory-mapped `datasets.Dataset`. Duplicates share the same `key`."""
    integers = pa.list_(pa.int32())
    schema = pa.schema(
        {
            "input_ids": integers,
            "labels": integers,
            "seq_lengths": integers,
            "key": pa.int64(),
            "is_packed": pa.bool_(),
            "is_joined": pa.bool_(),
        }
    )
    defaults = {"is_packed": False, "is_joined": False}
    with TemporaryFile(dir=folder) as file:
        with pa.ipc.new_stream(file, schema) as writer:
            for batch in make_batches(sequences, lambda row: len(row["labels"]), BATCH_TOKENS):
                keyed = [defaults | _with_key(row) for row in batch]
                writer.write_table(pa.Table.from_pylist(keyed, schema))
        file.flush()
        contents = map_tokens(file)
    table = pa.Table.from_batches(
        releasing_pages(pa.ipc.open_stream(pa.py_buffer(contents))), schema
    )
    if table.column("seq_lengths").null_count:
        table = table.drop_columns("seq_lengths")
    # Without an explicit fingerprint, `datasets` would copy the table in order to hash it.
    return Dataset(table, fingerprint=uuid4().hex)


def _with_key(sequence: TokenSequence) -> TokenSequence:
    return sequence if "key" in sequence else sequence | {"key": hash_value(sequence["labels"])}
