"""The `decentra eval` command, which compares a model with its base model on held-out data."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import asdict, astuple, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentra.cli.app import (
    AnswersOpt,
    ChrfOpt,
    ColumnsOpt,
    JsonOpt,
    ModelArg,
    app,
    loading_libraries,
    parse_columns,
    parse_sft_arguments,
)
from decentra.cli.output import print_json, print_note
from decentra.data.files import check_locations
from decentra.errors import ConfigError, without_escapes
from decentra.runtime import activity

if TYPE_CHECKING:
    from decentra.inference.evaluation.compare import Comparison
    from decentra.inference.evaluation.scores import Estimate, Scores

MAX_CELL_CHARS = 200


@app.command("eval")
@activity.announce("evaluating")
def evaluate(
    model: ModelArg,
    data: Annotated[
        list[str],
        typer.Option(help="held-out data, in the same form as for 'join'; repeatable"),
    ],
    columns: ColumnsOpt = None,
    base: Annotated[
        str | None,
        typer.Option(help="model to compare against; default: the base model of MODEL"),
    ] = None,
    no_base: Annotated[bool, typer.Option("--no-base", help="evaluate only MODEL")] = False,
    examples: Annotated[int, typer.Option(min=0, max=1000, help="number of answers to show")] = 3,
    answers_file: AnswersOpt = None,
    chrf: ChrfOpt = False,
    sft: Annotated[
        list[str] | None,
        typer.Option(help="preprocessing option, such as max_length=4096; default: as in training"),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Compare a model with its base model on loss and exact match, and show sample answers.

    Example: decentra eval my-model --data test.csv --columns prompt=Question,answer=Answer
    """
    if base is not None and no_base:
        raise ConfigError("--base and --no-base are mutually exclusive")
    if base is not None:
        from decentra.runs.model_names import check_model_source

        check_model_source(base)
    check_locations(data)
    column_map = parse_columns(columns)
    arguments = parse_sft_arguments(sft)
    with loading_libraries():
        from decentra.inference.evaluation.answers import check_answers_file, write_answers
        from decentra.inference.evaluation.compare import compare
        from decentra.inference.model_source import find_base, open_model
        from decentra.runs.sft_arguments import check_arguments
    if arguments:
        check_arguments(arguments)
    if answers_file is not None:
        check_answers_file(answers_file)

    with ExitStack() as stack:
        folder = stack.enter_context(open_model(model))
        base_folder = None if base is None else stack.enter_context(open_model(base))
        if base is None and not no_base:
            base_folder = find_base(folder)
            if base_folder is None:
                print_note("this model does not specify a base model; to compare, add --base MODEL")
        result = compare(
            folder,
            data,
            base=base_folder,
            columns=column_map,
            arguments=arguments,
            num_examples=None if chrf or answers_file else examples,
        )
    if answers_file is not None:
        write_answers(answers_file, map(asdict, result.examples))
    chrf_scores = result.chrf() if chrf else {}
    if (chrf or answers_file) and not result.examples:
        print_note("no row has both a prompt and an answer, so no answers were generated")
    stride = max(1, len(result.examples) // max(1, examples))
    result = replace(result, examples=result.examples[::stride][:examples])
    if as_json:
        print_json(_to_json(result) | {"chrf": chrf_scores or None})
        return
    _print_examples(result)
    _print_scores(result)
    if chrf_scores:
        listed = ", ".join(f"{name} {score:.1f}" for name, score in chrf_scores.items())
        print(f"chrF of the answers, from 0 to 100: {listed}")


def _to_json(result: Comparison) -> dict[str, Any]:
    base = result.base
    return {
        "ok": True,
        "num_rows": len(result.model.nats_R),
        "num_left_out": result.report.num_left_out,
        "num_cut": result.report.num_cut,
        "num_routed": result.num_routed,
        **_figures(result.model),
        "base": None if base is None else _figures(base),
        "difference": None if base is None else _figures(result.model.minus(base)),
        "examples": [asdict(example) for example in result.examples],
    }


def _figures(scores: Scores) -> dict[str, float | None]:
    match = scores.exact_match
    return {
        "loss": scores.loss.value,
        "loss_se": scores.loss.standard_error,
        "exact_match": None if match is None else match.value,
        "exact_match_se": None if match is None else match.standard_error,
    }


def _print_examples(result: Comparison) -> None:
    from rich import box
    from rich.console import Console
    from rich.table import Table

    if not result.examples:
        return
    table = Table(box=box.HORIZONTALS, show_lines=True, pad_edge=False)
    titles = ["prompt", "expected", "model"] + ([] if result.base is None else ["base"])
    for title in titles:
        table.add_column(title, overflow="fold")
    for example in result.examples:
        cells = astuple(example)[: len(titles)]
        table.add_row(*(without_escapes(cell[:MAX_CELL_CHARS]) for cell in cells))
    Console(markup=False, emoji=False).print(table)


def _print_scores(result: Comparison) -> None:
    lines = {"model": result.model}
    if result.base is not None:
        lines = {"base": result.base, **lines, "difference": result.model.minus(result.base)}
    print(f"{'':10}{'loss':>20}{'exact match, %':>20}")
    for name, scores in lines.items():
        loss = _format(scores.loss, scale=1, digits=3)
        match = _format(scores.exact_match, scale=100, digits=1)
        print(f"{name:10}{loss:>20}{match:>20}")
    num_rows = len(result.model.nats_R)
    print(f"rows: {num_rows}; the loss is in nats per token, and +- is one standard error")
    if result.num_routed is not None:
        counts = ", ".join(f"{count} to {name}" for name, count in result.num_routed.items())
        print(f"rows routed to each adapter: {counts}")


def _format(estimate: Estimate | None, *, scale: int, digits: int) -> str:
    if estimate is None:
        return "-"
    figures = [figure for figure in astuple(estimate) if figure is not None]
    return " +- ".join(f"{scale * figure:.{digits}f}" for figure in figures)
