"""The `decentra eval` command, which compares models with their base model on held-out data."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Annotated, Any

import typer
lazy from rich import box
lazy from rich.console import Console
lazy from rich.table import Table

from decentra.cli.app import (
    AnswersOpt,
    ChrfOpt,
    ColumnsOpt,
    JsonOpt,
    app,
    loading_libraries,
    parse_columns,
    parse_sft_arguments,
)
from decentra.cli.models.generate import InferenceBitsOpt
from decentra.cli.output import print_json, print_note
from decentra.data.files import check_locations
from decentra.errors import ConfigError, without_escapes
from decentra.runtime import activity
from decentra.runtime.units import pluralise
lazy from decentra.inference.evaluation.compare import Comparison, Example
lazy from decentra.inference.evaluation.scores import Estimate, Scores
lazy from decentra.protocol.auth.invite import is_invite
lazy from decentra.runs.model_names import check_model_source

MAX_CELL_CHARS = 200
POOLED = "all data"


@dataclass(frozen=True)
class _Labels:
    """The displayed names of the evaluated models.

    Attributes:
        names: One name per model, in the order of `Comparison.scores`.
        base_index: The position of the base model, or None if there is none.
    """

    names: Sequence[str]
    base_index: int | None

    @property
    def others(self) -> list[int]:
        """The positions of the models besides the first one and the base model."""
        return [index for index in range(1, len(self.names)) if index != self.base_index]


@app.command("eval")
@activity.announce("evaluating")
def evaluate(
    models: Annotated[
        list[str],
        typer.Argument(
            help="one or more model folders, Hub IDs, invites, or files containing an invite; the "
            "first is compared with each of the others",
            metavar="MODEL...",
        ),
    ],
    data: Annotated[
        list[str],
        typer.Option(
            help="held-out data, in the same form as for 'join'; repeatable, and each is reported "
            "separately"
        ),
    ],
    columns: ColumnsOpt = None,
    base: Annotated[
        str | None,
        typer.Option(help="model to compare against; default: the base model of the first MODEL"),
    ] = None,
    no_base: Annotated[bool, typer.Option("--no-base", help="omit the base model")] = False,
    examples: Annotated[int, typer.Option(min=0, max=1000, help="number of answers to show")] = 3,
    answers_file: AnswersOpt = None,
    chrf: ChrfOpt = False,
    sft: Annotated[
        list[str] | None,
        typer.Option(help="preprocessing option, such as max_length=4096; default: as in training"),
    ] = None,
    bits: InferenceBitsOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Compare models with their base model on loss and exact match, and show sample answers.

    Example: decentra eval v2 v1 --data old-test.jsonl --data new-test.jsonl
    """
    if base is not None and no_base:
        raise ConfigError("--base and --no-base are mutually exclusive")
    models = list(dict.fromkeys(models))
    for source in models if base is None else [*models, base]:
        check_model_source(source)
    check_locations(data)
    column_map = parse_columns(columns)
    arguments = parse_sft_arguments(sft)
    with loading_libraries():
        from decentra.inference.evaluation.answers import check_answers_file, write_answers
        from decentra.inference.evaluation.compare import Comparison, compare
        from decentra.inference.model_source import find_base, open_model
        from decentra.runs.sft_arguments import check_arguments
    if arguments:
        check_arguments(arguments)
    if answers_file is not None:
        check_answers_file(answers_file)

    with ExitStack() as stack:
        folders = [stack.enter_context(open_model(source)) for source in models]
        base_folder = None if base is None else stack.enter_context(open_model(base))
        if base is None and not no_base:
            base_folder = find_base(folders[0])
            if base_folder is None and len(models) == 1:
                print_note("this model does not specify a base model; to compare, add --base MODEL")
        labels = _label_models(models, folders, base_folder)
        results = compare(
            folders,
            data,
            base=base_folder if labels.base_index == len(folders) else None,
            columns=column_map,
            arguments=arguments,
            num_examples=None if chrf or answers_file else examples,
            bits=None if bits is None else int(bits),
        )
    pooled = Comparison.concatenate(list(results.values()))
    if answers_file is not None:
        write_answers(answers_file, (_example_json(example, labels) for example in pooled.examples))
    if (chrf or answers_file) and not pooled.examples:
        print_note("no row has both a prompt and an answer, so no answers were generated")
    stride = max(1, len(pooled.examples) // max(1, examples))
    selected_examples = pooled.examples[::stride][:examples]
    if as_json:
        summary = _summary_json(pooled, labels, with_chrf=chrf)
        summary["examples"] = [_example_json(example, labels) for example in selected_examples]
        summary["results"] = list(_results_json(results, labels, with_chrf=chrf))
        print_json(summary)
        return
    _print_examples(selected_examples, labels)
    _print_scores(results, pooled, labels, with_chrf=chrf)


def _label_models(sources: Sequence[str], folders: Sequence[Path], base: Path | None) -> _Labels:
    """Names the models as on the command line, except that invites are secret."""
    names = [
        f"invite {number}" if is_invite(source) else source
        for number, source in enumerate(sources, start=1)
    ]
    if base is None:
        return _Labels(names, None)
    for index, folder in enumerate(folders[1:], start=1):
        if folder.resolve() == base.resolve():
            return _Labels(names, index)
    return _Labels([*names, "(base)" if "base" in names else "base"], len(names))


# ---------------------------------------------------------------- JSON


def _summary_json(pooled: Comparison, labels: _Labels, *, with_chrf: bool) -> dict[str, Any]:
    """Returns the figures of the first model and of the base model on all rows."""
    first = pooled.scores[0]
    base = None if labels.base_index is None else pooled.scores[labels.base_index]
    chrf = None
    if with_chrf and pooled.examples:
        chrf = {"model": pooled.chrf(0)}
        if labels.base_index is not None:
            chrf["base"] = pooled.chrf(labels.base_index)
    return {
        "ok": True,
        "num_rows": pooled.num_rows,
        "num_left_out": sum(report.num_left_out for report in pooled.reports),
        "num_cut": sum(report.num_cut for report in pooled.reports),
        "num_routed": pooled.num_routed,
        **metrics_json(first),
        "base": None if base is None else metrics_json(base),
        "difference": None if base is None else metrics_json(first.minus(base)),
        "chrf": chrf,
    }


def _results_json(
    results: Mapping[str, Comparison], labels: _Labels, *, with_chrf: bool
) -> Iterator[dict[str, Any]]:
    """Yields one record per dataset and model. A difference is the first model minus this one."""
    for location, result in results.items():
        for index, scores in enumerate(result.scores):
            yield {
                "data": location,
                "model": labels.names[index],
                "is_base": index == labels.base_index,
                "num_rows": result.num_rows,
                **metrics_json(scores),
                "chrf": result.chrf(index) if with_chrf else None,
                "difference": metrics_json(result.scores[0].minus(scores)) if index else None,
            }


def metrics_json(scores: Scores) -> dict[str, float | None]:
    """Returns the loss and the exact match, each with its standard error."""
    match = scores.exact_match
    return {
        "loss": scores.loss.value,
        "loss_se": scores.loss.standard_error,
        "exact_match": None if match is None else match.value,
        "exact_match_se": None if match is None else match.standard_error,
    }


def _example_json(example: Example, labels: _Labels) -> dict[str, Any]:
    record: dict[str, Any] = {
        "question": example.question,
        "expected": example.expected,
        "model": example.answers[0],
        "base": None if labels.base_index is None else example.answers[labels.base_index],
    }
    if labels.others:
        record["others"] = {labels.names[index]: example.answers[index] for index in labels.others}
    return record


# ---------------------------------------------------------------- Text


def _titles(labels: _Labels) -> Sequence[str]:
    return labels.names if labels.others else ["model", "base"][: len(labels.names)]


def _print_examples(examples: Sequence[Example], labels: _Labels) -> None:
    if not examples:
        return
    table = Table(box=box.HORIZONTALS, show_lines=True, pad_edge=False)
    for title in ("prompt", "expected", *_titles(labels)):
        table.add_column(without_escapes(title), overflow="fold")
    for example in examples:
        cells = (example.question, example.expected, *example.answers)
        table.add_row(*(without_escapes(cell[:MAX_CELL_CHARS]) for cell in cells))
    Console(markup=False, emoji=False).print(table)


def _print_scores(
    results: Mapping[str, Comparison], pooled: Comparison, labels: _Labels, *, with_chrf: bool
) -> None:
    """Prints one table. With several datasets, it has a section for each and a pooled one."""
    lines: list[tuple[str, ...]] = [("", "loss", "exact match, %", "chrF" if with_chrf else "")]
    if len(results) == 1:
        lines += _score_lines(pooled, labels, with_chrf=with_chrf)
    else:
        for location, result in [*results.items(), (POOLED, pooled)]:
            lines.append((f"{location} ({pluralise(result.num_rows, 'row')})", "", "", ""))
            section = _score_lines(result, labels, with_chrf=with_chrf)
            lines += [(f"  {label}", *values) for label, *values in section]
    width = max(len("difference"), *(len(label) for label, loss, *_ in lines if loss))
    for label, loss, match, chrf in lines:
        print(without_escapes(f"{label:{width}}{loss:>20}{match:>20}{chrf:>8}".rstrip()))
    print(f"rows: {pooled.num_rows}; the loss is in nats per token, and +- is one standard error")
    if pooled.window_tokens is not None:
        print(
            f"each row of plain text is a window of up to {pooled.window_tokens:,} tokens; "
            f"standard errors are over the {pluralise(pooled.num_samples, 'document')}"
        )
    if with_chrf:
        print("chrF measures the answers' overlap with the expected ones, from 0 to 100")
    if pooled.num_routed is not None:
        counts = ", ".join(f"{count} to {name}" for name, count in pooled.num_routed.items())
        print(f"rows routed to each adapter: {counts}")


def _score_lines(
    result: Comparison, labels: _Labels, *, with_chrf: bool
) -> Iterator[tuple[str, ...]]:
    """Yields each model's figures, followed by the first model's paired difference to each."""

    def line(label: str, scores: Scores, chrf: float | None = None) -> tuple[str, ...]:
        loss = format_estimate(scores.loss, scale=1, digits=3)
        match = format_estimate(scores.exact_match, scale=100, digits=1)
        return label, loss, match, "" if chrf is None else f"{chrf:.1f}"

    titles = _titles(labels)
    bases = [] if labels.base_index is None else [labels.base_index]
    for index in (*bases, 0, *labels.others):
        yield line(titles[index], result.scores[index], result.chrf(index) if with_chrf else None)
    for index in (*bases, *labels.others):
        label = f"{titles[0]} - {titles[index]}" if labels.others else "difference"
        yield line(label, result.scores[0].minus(result.scores[index]))


def format_estimate(estimate: Estimate | None, *, scale: int, digits: int) -> str:
    """Returns a mean and its standard error, multiplied by `scale`, or "-" if it is unknown."""
    if estimate is None:
        return "-"
    values = [value for value in astuple(estimate) if value is not None]
    return " +- ".join(f"{scale * value:.{digits}f}" for value in values)
