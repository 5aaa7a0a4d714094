"""Writes the parts of the documents that are not typed by hand.

    python -m tests.documents.generate     (make docs)

`docs/benchmarks.md`, its plots and the README's table come from the results of `make report`. The
command also lists the results whose defaults have changed since.
`docs/reference.md` comes from the commands and settings in the code.
"""

import json
from pathlib import Path
from typing import Any

import jinja2

from tests.documents import plots, reference
from tests.support.command_line import REPOSITORY
from tests.support.run_defaults import changes_since

README = REPOSITORY / "README.md"
DOCS = REPOSITORY / "docs"
RESULTS = DOCS / "benchmarks"
TABLE_START = "<!-- 'make docs' writes this table -->\n"
TABLE_END = "<!-- end of the table -->\n"


def describe_difference(value: float, baseline: float = 1.0) -> str:
    """Returns words such as "0.4 % higher than", so that a sentence holds for any result."""
    percentage = round(100 * (value / baseline - 1), 1)
    if percentage == 0:
        return "the same as"
    return f"{abs(percentage)} % {'higher' if percentage > 0 else 'lower'} than"


def describe_speedup(speedup: float, links: dict[str, Any]) -> str:
    """Formats a speed-up of `pretraining.links`, which its runs of one machine bound."""
    bounds = [int(steps) / links["num_steps"] for steps in links["one_machine_loss_by_steps"]]
    if speedup <= min(bounds):
        return f"{min(bounds):.0f} or less"
    return f"{max(bounds):.0f} or more" if speedup >= max(bounds) else f"{speedup:.1f}"


_TEMPLATES = jinja2.Environment(
    loader=jinja2.FileSystemLoader(Path(__file__).parent),
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    keep_trailing_newline=True,
)
_TEMPLATES.filters |= {
    "fixed": lambda value, digits=2: f"{value:,.{digits}f}",
    "percent": lambda value, digits=1: f"{100 * value:z.{digits}f} %",
    "mb": lambda num_bytes, digits=0: f"{num_bytes / 1e6:,.{digits}f} MB",
    "versus": describe_difference,
    "speedup": describe_speedup,
    "link_mbit": plots.link_mbit,
    "counted": lambda count, noun: f"{count} {noun}{'' if count == 1 else 's'}",
}


def read_results() -> dict[str, dict[str, Any]]:
    """Returns what `make report` has stored, by the names of the benchmarks."""
    return {path.stem: json.loads(path.read_text()) for path in sorted(RESULTS.glob("*.json"))}


def read_measurements() -> dict[str, dict[str, Any]]:
    """Returns the command, commit and machine of each result, or of its parts as NAME.PART."""
    measurements = {}
    for name, result in read_results().items():
        if "parts" in result:
            measurements |= {f"{name}.{part}": each for part, each in result["parts"].items()}
        else:
            measurements[name] = result
    return measurements


def find_outdated() -> dict[str, list[str]]:
    """Returns the results that were measured with other defaults, each with the changes."""
    measurements = read_measurements()
    changes = {name: changes_since(result["settings"]) for name, result in measurements.items()}
    return {name: each for name, each in changes.items() if each}


def render_documents() -> dict[Path, str]:
    """Returns the text that each generated document should have."""
    results = read_results()
    figures = {name: result["figures"] for name, result in results.items()}

    def render(template: str, **values: Any) -> str:
        return _TEMPLATES.get_template(f"{template}.md.jinja").render(**values)

    evidence = figures | {"stored": read_measurements(), "outdated": find_outdated()}
    evidence["example"] = plots.EXAMPLE
    before, _, rest = README.read_text().partition(TABLE_START)
    _, _, after = rest.partition(TABLE_END)
    return {
        README: before + TABLE_START + render("table", **evidence) + TABLE_END + after,
        DOCS / "benchmarks.md": render("benchmarks", **evidence),
        DOCS / "reference.md": render("reference", **reference.describe()),
    }


def write_documents() -> None:
    for path, text in render_documents().items():
        path.write_text(text)
    results = read_results()
    for name, (benchmark, plot) in plots.PLOTS.items():
        plots.save(plot(results[benchmark]["figures"]), RESULTS / name)
    for name, changes in find_outdated().items():
        print(f"{name} is out of date: {', '.join(changes)}. Run: make report ARGS={name}")


if __name__ == "__main__":
    write_documents()
