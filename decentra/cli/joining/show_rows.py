"""`decentra show --data`: prints the user's rows as a run would train on them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from decentra.cli.output import print_json
from decentra.errors import without_escapes

if TYPE_CHECKING:
    from decentra.config import ColumnMap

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
    """Prints the first usable row with its trained parts, and the counts of all rows.

    Args:
        invite: The invite, or a file with it.
        data: As for `decentra join`.
        columns: What its columns mean.
        sft: The peer's own arguments of `SFTConfig`.
        trust_tokenizer: Use the run's tokenizer and chat template even if the Hub's differ.
        as_json: Print one JSON object.
    """
    from decentra.train import fetch_run
    from decentra.train.rows.inspection import decode_parts

    run = fetch_run(invite, trust_tokenizer=trust_tokenizer)
    prepared = run.prepare_rows(data, sft, columns)
    row = prepared.example
    num_tokens = len(row["input_ids"])
    parts = decode_parts(run.tokenizer(), row, MAX_SHOWN_TOKENS)
    report = prepared.report
    num_held_out = len(prepared.held_out or ())
    if as_json:
        counts = {
            "num_left_out": report.num_left_out,
            "num_cut": report.num_cut,
            "num_train": len(prepared.train),
            "num_held_out": num_held_out,
        }
        shown = {"num_tokens": num_tokens, "parts": [asdict(part) for part in parts]}
        print_json({"ok": True, "row": shown} | asdict(report) | counts)
        return

    text = "".join(f"[[{part.text}]]" if part.is_trained else part.text for part in parts)
    if num_tokens > MAX_SHOWN_TOKENS:
        text += " ..."
    print(f"The first usable row has {num_tokens} tokens. The model learns what is in [[ ]]:\n")
    print(f"{without_escapes(text)}\n\n{report}")
    print(f"sequences: {len(prepared.train)} to train on, {num_held_out} held out")
