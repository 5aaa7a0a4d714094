"""Writes the parts of the documents that are not typed by hand.

    python -m tests.documents.generate     (make docs)

`docs/benchmarks.md`, `docs/measurements.md`, the plots and the README's table come from the results
of `make report`. It names the results that were measured with other defaults than the present ones.
`docs/reference.md` comes from the commands and settings in the code.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import jinja2

from tests.bench.settings import changes_since
from tests.documents import plots, reference
from tests.support.command_line import REPOSITORY

README = REPOSITORY / "README.md"
DOCS = REPOSITORY / "docs"
RESULTS = DOCS / "benchmarks"
TABLE_START = "<!-- 'make docs' writes this table -->\n"
TABLE_END = "<!-- end of the table -->\n"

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
    "billions": lambda count: f"{count / 1e9:.2f} B",
    "gb": lambda num_bytes: f"{num_bytes / 1e9:.1f} GB",
    "yes": lambda is_true: "yes" if is_true else "**no**",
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
    """Returns by result the changes of its defaults, without those that it says cannot touch it."""
    outdated = {}
    for name, result in read_measurements().items():
        changes = set(changes_since(result["settings"])) - result.get("unaffected_by", {}).keys()
        if changes:
            outdated[name] = sorted(changes)
    return outdated


def _harmless_changes() -> dict[tuple[str, str], list[str]]:
    """Returns the names of the results by a change, and by why it does not touch them."""
    names: dict[tuple[str, str], list[str]] = {}
    for name, result in read_measurements().items():
        for change_and_reason in result.get("unaffected_by", {}).items():
            names.setdefault(change_and_reason, []).append(name)
    return names


def render_documents() -> dict[Path, str]:
    """Returns the text that each generated document should have."""
    results = read_results()
    figures = {name: result["figures"] for name, result in results.items()}

    def render(template: str, **values: Any) -> str:
        return _TEMPLATES.get_template(f"{template}.md.jinja").render(**values)

    stored = read_measurements()
    outdated = find_outdated()
    evidence = figures | {
        "stored": stored,
        "outdated": outdated,
        "annotated": {name for name in stored if "note" in stored[name] or name in outdated},
        "harmless": _harmless_changes(),
    }
    before, _, rest = README.read_text().partition(TABLE_START)
    _, _, after = rest.partition(TABLE_END)
    return {
        README: before + TABLE_START + render("table", **evidence) + TABLE_END + after,
        DOCS / "benchmarks.md": render("benchmarks", **evidence),
        DOCS / "measurements.md": render("measurements", **evidence),
        DOCS / "reference.md": render("reference", **reference.describe()),
    }


def write_documents() -> None:
    for path, text in render_documents().items():
        path.write_text(text)
    results = read_results()
    for name, (benchmark, plot) in plots.PLOTS.items():
        plot(results[benchmark]["figures"]).savefig(RESULTS / f"{name}.png", dpi=110)
    for name, changes in find_outdated().items():
        print(f"{name} is out of date: {', '.join(changes)}. Run: make report ARGS={name}")


if __name__ == "__main__":
    write_documents()
