"""Classifies data files by their suffixes. This module performs no I/O.

Configuration files, logs and files without a suffix are deliberately missing from `TEXT_SUFFIXES`,
which lists the plain text that is read from a folder, because they often contain passwords and
tokens. Users can still pass such a file to `--data` directly.
"""

import re
from pathlib import Path

_DOCUMENTS = """
    .txt .text .md .markdown .mdx .rst .adoc .asciidoc .org .wiki .textile .tex .bib .typ .qmd .rmd
    .html .htm .xhtml .srt .vtt
"""
_SOURCE_CODE = """
    .py .pyi .pyx .ipynb .c .h .cc .cpp .cxx .hh .hpp .cu .cuh .m .mm .rs .go .zig .nim .d .swift
    .java .kt .kts .scala .groovy .clj .cs .fs .vb .js .mjs .cjs .jsx .ts .tsx .vue .svelte .dart
    .css .scss .less .php .rb .pl .pm .lua .r .jl .hs .ml .mli .ex .exs .erl .elm .lisp .el .scm
    .rkt .lean .f .f90 .pas .cob .asm .s .v .sv .vhd .sol .glsl .sql .proto .graphql .cmake
    .sh .bash .zsh .fish .ps1 .bat
"""

CODE_SUFFIXES = frozenset(_SOURCE_CODE.split())
TEXT_SUFFIXES = CODE_SUFFIXES.union(_DOCUMENTS.split())
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")
OTHER_SPREADSHEET_SUFFIXES = (".xls", ".xlsb", ".ods", ".fods", ".numbers", ".gsheet")
JSON_START = re.compile(r"""[\s\[]*\{\s*("[^"\n]*"|'\w+')\s*:""")  # Identifies a misnamed file.

_TEXT_TABLE_SUFFIXES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv")
_OFFICE_SUFFIXES = (
    *(".doc", ".docx", ".odt", ".rtf", ".pages", ".gdoc", ".pdf", ".epub"),
    *(".ppt", ".pptx", ".odp"),
)
_ARCHIVE_SUFFIXES = (".zip", ".tar", ".tgz", ".tbz2", ".txz", ".7z", ".rar")


# Unlike those of source code, these suffixes are rare in the names of repositories on the Hub.
_DATA_SUFFIXES = frozenset(
    (
        *(".txt", ".text", ".md", ".html", ".xlsx", ".xlsm", ".parquet", ".arrow"),
        *(".safetensors", ".gguf", ".invite", ".toml"),
        *_TEXT_TABLE_SUFFIXES,
        *COMPRESSED_SUFFIXES,
        *OTHER_SPREADSHEET_SUFFIXES,
        *_OFFICE_SUFFIXES,
        *_ARCHIVE_SUFFIXES,
    )
)


def has_file_suffix(name: str) -> bool:
    """Returns whether a name ends like that of a file with data, weights or settings."""
    return Path(name).suffix.lower() in _DATA_SUFFIXES


def get_suffix(path: Path) -> str:
    """Returns a file's suffix in lower case.

    A compression suffix such as .gz is ignored, and so is the .txt that editors and browsers append
    to a name such as chats.jsonl.
    """
    if path.suffix.lower() in COMPRESSED_SUFFIXES:
        path = path.with_suffix("")
    inner_suffix = Path(path.stem).suffix.lower()
    if path.suffix.lower() == ".txt" and inner_suffix in _TEXT_TABLE_SUFFIXES:
        return inner_suffix
    return path.suffix.lower()


def describe_unsupported(path: Path) -> str | None:
    """Returns advice for an office format or archive that cannot be read, and otherwise None."""
    suffix = get_suffix(path)
    if suffix in OTHER_SPREADSHEET_SUFFIXES:
        return f"{suffix} spreadsheets are not supported; save the table as .xlsx, or .csv in UTF-8"
    if suffix in _OFFICE_SUFFIXES:
        return f"{suffix} documents are not supported; save the text as .txt or .md"
    if suffix in _ARCHIVE_SUFFIXES:
        return f"{suffix} archives are not supported; unpack the archive and pass its folder"
    return None
