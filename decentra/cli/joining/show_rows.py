"""`decentra show --data`: previews how a run would preprocess the user's training data.

The examples (rows) are tokenized locally with the run's tokenizer and chat template.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict
from functools import partial
from typing import Any

from decentra.cli.app import organiser_folder
from decentra.cli.output import print_json
from decentra.errors import without_escapes
lazy from decentra.config import ColumnMap
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.train.rows.encoding import TokenSequence
lazy from decentra.train.rows.inspection import decode_parts
lazy from decentra.train.rows.preparation import prepare_rows
lazy from decentra.train.run import Run, fetch_run, open_local_run

MAX_SHOWN_TOKENS = 2048


def show_rows(
    invite: str,
    data: Sequence[str],
    columns: ColumnMap | None,
    sft: Mapping[str, Any],
    *,
    trust_tokenizer: bool,
    as_json: bool,
) -> None:
    """Prints the first usable row with the tokens in the loss marked, followed by row counts.

    Args:
        invite: The invite, a file containing it, or the run directory. With a run directory, the
            host does not need to be running.
        data: The data locations, as for `decentra join`.
        columns: Maps roles such as prompt and answer to column names.
        sft: The peer's overrides of `SFTConfig` arguments.
        trust_tokenizer: Whether to use the run's tokenizer and chat template even if they differ
            from those on the Hub.
        as_json: Whether to print one JSON object instead of text.
    """
    with _open_run(invite, trust_tokenizer=trust_tokenizer) as run:
        encoder = run.row_encoder(sft)
        on_example = None if as_json else partial(_print_row, run)
        has_validation_split = not run.manifest.memorise
        prepared = prepare_rows(
            data, encoder, run.folder, columns, on_example, holds_out=has_validation_split
        )
        if not as_json:
            print(prepared.report, flush=True)
        run.check_rows(prepared, sft)
    report = prepared.report
    num_held_out = len(prepared.held_out or ())
    if as_json:
        counts = {
            "num_left_out": report.num_left_out,
            "num_cut": report.num_cut,
            "num_train": len(prepared.train),
            "num_held_out": num_held_out,
        }
        num_tokens = len(prepared.example["input_ids"])
        parts = decode_parts(encoder.tokenizer, prepared.example, MAX_SHOWN_TOKENS)
        row_json = {"num_tokens": num_tokens, "parts": [asdict(part) for part in parts]}
        print_json({"ok": True, "row": row_json} | asdict(report) | counts)
        return

    print(f"sequences: {len(prepared.train)} to train on, {num_held_out} held out")


def _open_run(source: str, *, trust_tokenizer: bool) -> AbstractContextManager[Run]:
    root = organiser_folder(source)
    if root is not None and RunDir(root).initial_checkpoint.is_dir():
        return open_local_run(RunDir(root), with_weights=False)
    return nullcontext(fetch_run(source, trust_tokenizer=trust_tokenizer))


def _print_row(run: Run, row: TokenSequence) -> None:
    num_tokens = len(row["input_ids"])
    parts = decode_parts(run.tokenizer(), row, MAX_SHOWN_TOKENS)
    text = "".join(f"[[{part.text}]]" if part.is_trained else part.text for part in parts)
    if num_tokens > MAX_SHOWN_TOKENS:
        text += " ..."
    print(f"The first usable row has {num_tokens} tokens. The loss covers the text in [[ ]]:\n")
    print(f"{without_escapes(text)}\n", flush=True)
