"""Rows for TRL out of chats, prompts and texts that people bring. Their files may differ; nothing
is tokenized.
"""

from __future__ import annotations

import csv
import json
import re
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from io import BytesIO
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from decentra.data.files import (
    COMPRESSED,
    SAMPLE_BYTES,
    FileTexts,
    encoding_of,
    find_files,
    is_given,
    passages,
    path_of,
)
from decentra.errors import DataError

if TYPE_CHECKING:
    from datasets import Dataset

# columns that TRL learns from; the second is ShareGPT's
FORMS = (("messages",), ("conversations",), ("prompt", "completion"), ("text",))
_EXTRA = ("tools", "chat_template_kwargs")  # that it uses besides
_PICTURES = ("images", "image", "videos", "video", "audio")
_ROLES = {"human": "user", "gpt": "assistant", "chatgpt": "assistant"}  # ShareGPT -> TRL
_BETWEEN = re.compile(r"[\s,\[\]]*")  # values of a JSON array, or of lines
_LEFT_OUT = "left_out"  # why a row is not used
NUM_FIRST = 100  # rows that show what is in a file

# path or name, its format, and what changes with it: the datasets library keys its cache by these
Known = tuple[str, str, str]


def read_rows(given: Sequence[str | Path]) -> Dataset:
    """Rows as TRL takes them: with ``text``, ``messages``, or ``prompt`` and ``completion``. Says
    on stderr what is left out.

    ``given``: files, folders, data sets that ``save_to_disk`` wrote, or names on the Hugging Face
    Hub. Raises DataError.
    """
    places = [(str(one), path_of(one)) for one in given]
    source = find_files([path for _, path in places if path.exists() and not _is_saved(path)])
    found: dict[tuple[str, ...], list[Known]] = {}
    is_chat, num_skipped = False, len(source.skipped)
    parts = [
        (str(path), kind, str(path.stat().st_mtime_ns))
        for kind, paths in source.files.items()
        for path in paths
    ]
    for name, path in places:
        if not path.exists() or _is_saved(path):
            where = str(path) if path.exists() else name
            parts.append((where, "saved", _opened(where, "saved")._fingerprint))
    for part in parts:
        try:
            form, first = _look(part)
        except DataError:
            if is_given(part[0], given):
                raise
            source.skipped.append(part[0])
        else:
            is_chat = is_chat or form in FORMS[:2] or (form == FORMS[2] and isinstance(first, list))
            found.setdefault(FORMS[0] if form == FORMS[1] else form, []).append(part)
    texts = found.get(("text",), [])
    if (
        len(found) > 1
        and texts
        and all(kind == "text" and not is_given(where, given) for where, kind, _ in texts)
    ):  # a README beside the data
        source.skipped.extend(where for where, _, _ in found.pop(("text",)))
    if len(found) > 1:
        told = "; ".join(f"{known[0][0]} has {' and '.join(form)}" for form, known in found.items())
        raise DataError(f"all data of a peer has to be of one kind, but {told}")
    if len(source.skipped) > num_skipped:
        print(
            f"not used, since it has nothing that TRL learns from: {', '.join(source.skipped[num_skipped:][:5])}",
            file=sys.stderr,
            flush=True,
        )
    rows = _dataset(*next(iter(found.items())), is_chat) if found else ()
    if not len(rows):
        skipped = f"; skipped: {', '.join(source.skipped[:5])}" if source.skipped else ""
        raise DataError(f"{', '.join(map(str, given))}: nothing to learn from was found{skipped}")
    return rows


def _look(part: Known) -> tuple[tuple[str, ...], Any]:
    """The kind of a file, and its first value. Raises DataError."""
    names: dict[str, None] = {}
    for row in islice(_read(part), NUM_FIRST):
        if isinstance(row, dict):
            if (
                form := next((form for form in FORMS if set(form) <= row.keys()), None)
            ) is not None:
                return form, row[form[0]]
            names |= dict.fromkeys(map(str, row))
    expected = ", ".join(" and ".join(form) for form in FORMS)
    has = f"has the columns {', '.join(names)}" if names else "no rows can be read"
    raise DataError(f"{part[0]}: {has}; expected {expected}{'. Rename them' if names else ''}")


def read_texts(given: Sequence[str | Path]) -> FileTexts:
    """Plain text as UTF-8, documents joined by newlines, for a model that is trained from scratch.
    Raises DataError.
    """
    source = find_files(given)
    if source.files.keys() <= {"text"}:
        pieces = passages(source.files.get("text", []))
    else:
        rows = read_rows(given)
        if "text" not in rows.column_names:
            raise DataError(
                f"{', '.join(map(str, given))}: has {' and '.join(rows.column_names)}, which TRL teaches to pretrained models;"
                " plain text is needed here"
            )
        pieces = (f"{row['text']}\n" for row in rows)
    texts, is_empty = BytesIO(), True  # its value is not copied, unlike a bytearray's
    for piece in pieces:
        texts.write(piece.encode())
        is_empty = is_empty and (not piece or piece.isspace())
    if is_empty:
        raise DataError(
            f"{', '.join(map(str, given))}: no text was found; expected UTF-8 text, JSONL or Parquet ({source})"
        )
    return FileTexts(texts.getvalue(), str(source))


def _dataset(form: tuple[str, ...], parts: list[Known], is_chat: bool) -> Any:
    """All rows, on disk. Their types are declared: the library would take them from the first rows
    and refuse later ones that differ.
    """
    from datasets import Dataset, Features, Json, Value
    from datasets.exceptions import DatasetGenerationError

    types: dict[str, Any] = {name: Json() if is_chat else Value("string") for name in form} | {
        name: Json() for name in _EXTRA
    }
    made = {"parts": parts, "form": form, "is_chat": is_chat}
    try:
        rows = Dataset.from_generator(
            _rows, gen_kwargs=made, features=Features(types | {_LEFT_OUT: Value("string")})
        )
    except DatasetGenerationError as error:
        raise DataError(str(error.__cause__ or error)) from None
    if left_out := Counter(reason for reason in rows[_LEFT_OUT] if reason):
        whys = ", ".join(f"{reason}: {num}" for reason, num in left_out.items())
        print(
            f"{left_out.total()} of {len(rows)} rows are left out ({whys})",
            file=sys.stderr,
            flush=True,
        )
        rows = rows.filter(lambda reason: reason is None, input_columns=_LEFT_OUT)
    return rows.remove_columns(
        [
            _LEFT_OUT,
            *(name for name in _EXTRA if rows.data.column(name).null_count == len(rows.data)),
        ]
    )


def _rows(parts: list[Known], form: tuple[str, ...], is_chat: bool) -> Iterator[dict[str, Any]]:
    for part in parts:
        for raw in _read(part):
            row = dict.fromkeys((*form, *_EXTRA, _LEFT_OUT))
            try:
                yield row | _row(raw, form, is_chat)
            except _Unusable as reason:
                yield row | {_LEFT_OUT: str(reason)}
            except (TypeError, ValueError, LookupError, AttributeError):
                yield row | {_LEFT_OUT: "damaged"}


class _Unusable(Exception):
    """A row cannot be used; the message says why."""


def _row(raw: Any, form: tuple[str, ...], is_chat: bool) -> dict[str, Any]:
    """As TRL takes it."""
    if not isinstance(raw, dict) or None in raw:  # more fields than a table has columns
        raise _Unusable("damaged")
    if any(raw.get(name) for name in _PICTURES):
        raise _Unusable("pictures or sound")
    values: list[Any] = (
        [raw.get("messages") or raw.get("conversations")]
        if form == FORMS[0]
        else [raw.get(name) for name in form]
    )
    if missing := [
        name for name, value in zip(form, values, strict=True) if value in (None, "", [])
    ]:
        raise _Unusable(f"no {' and '.join(missing)}")
    if form == FORMS[0] and isinstance(values[0], str):
        values = [json.loads(values[0])]
    if is_chat:
        values = [
            _chat(value, role) for value, role in zip(values, ("user", "assistant"), strict=False)
        ]
    elif not all(isinstance(value, str | int | float) for value in values):
        raise _Unusable("unlike the first rows")
    else:
        values = [_text(str(value)) for value in values]
    # ShareGPT's
    if form == FORMS[0] and isinstance(raw.get("system"), str) and values[0][0]["role"] != "system":
        values[0].insert(0, {"role": "system", "content": raw["system"]})
    return dict(zip(form, values, strict=True)) | {name: raw.get(name) for name in _EXTRA}


def _text(text: str) -> str:
    """Without halves of characters, which JSON may have."""
    return text if text.isascii() else text.encode("utf-8", "replace").decode()


def _chat(value: Any, role: str) -> list[dict[str, Any]]:
    """Messages with ``role`` and ``content``, also of ShareGPT's ``from`` and ``value``, or of one
    text. Parts that are texts are joined.
    """
    told: list[dict[str, Any]] = []
    for one in [{"role": role, "content": value}] if isinstance(value, str) else value:
        speaker, content = one.get("role") or one["from"], one.get("content", one.get("value"))
        if isinstance(content, list):
            parts = [{"text": part} if isinstance(part, str) else part for part in content]
            if any(part.get("type", "text") != "text" for part in parts):
                raise _Unusable("pictures or sound")
            content = "".join(part["text"] for part in parts)
        others = {
            key: value
            for key, value in one.items()
            if key not in ("role", "from", "content", "value")
        }
        message = {
            key: value
            for key, value in (others | {"content": content and _text(content)}).items()
            if value is not None
        }
        if not message:
            raise _Unusable("an empty message")
        told.append({"role": _ROLES.get(speaker, speaker)} | message)
    return told


# ---------------------------------------------------------------- formats


def _read(part: Known) -> Iterator[Any]:
    """Rows as they are in a file or data set; None for a damaged one. Raises DataError."""
    where, kind, _ = part
    try:
        if kind == "text":
            yield from ({"text": text} for text in passages([Path(where)]) if text.strip())
        elif kind in ("saved", "parquet", "arrow"):
            # pictures stay bytes
            yield from _opened(where, kind).to_iterable_dataset().decode(False)
        else:
            from fsspec.implementations.local import LocalFileSystem

            encoding = (
                "utf-8-sig" if where.lower().endswith(COMPRESSED) else encoding_of(Path(where))
            )
            with LocalFileSystem().open(
                where,
                "rt",
                compression="infer",
                encoding=encoding,
                errors="replace",
                newline="" if kind == "csv" else None,
            ) as file:
                yield from {"csv": _csv_rows, "lines": _line_rows, "json": _json_rows}[kind](file)
    except (OSError, EOFError, ValueError, csv.Error) as error:
        raise DataError(f"{where}: cannot be read as {kind}: {str(error)[:300]}") from None


def _line_rows(file: TextIO) -> Iterator[Any]:
    for line in file:
        if line.strip():
            try:
                yield json.loads(line)
            except (ValueError, RecursionError):
                yield None


def _json_rows(file: TextIO) -> Iterator[Any]:
    """An array, or values one after the other, without the whole file in memory."""
    decode, text, size, num = json.JSONDecoder().raw_decode, "", SAMPLE_BYTES, 0
    while piece := file.read(size):
        text, at = text + piece, 0
        while (begin := _BETWEEN.match(text, at).end()) < len(text):  # type: ignore[union-attr]
            try:
                value, at = decode(text, begin)
            except ValueError:
                break
            num += 1
            yield {"text": value} if isinstance(value, str) else value
        text = text[begin:]
        size = max(SAMPLE_BYTES, len(text))  # a long value is not tried again and again
    if text:
        raise ValueError(f"damaged after {num} rows, at {text[:40]!r}")


def _csv_rows(file: TextIO) -> Iterator[Any]:
    """Separated by what the first line has most of: commas, semicolons or tabs."""
    csv.field_size_limit(1 << 30)
    lines = (line for line in file if line.strip())
    if (header := next(lines, "")).startswith("sep="):  # for Excel
        header = next(lines, "")
    separator = max(",;\t", key=header.count)
    names = [name.strip().lower() for name in next(csv.reader([header], delimiter=separator), [])]
    yield from csv.DictReader(file, names, delimiter=separator)


def _opened(where: str, kind: str) -> Any:
    """Parquet, Arrow, a folder that ``save_to_disk`` wrote, or a data set on the Hugging Face Hub.
    Raises DataError.
    """
    from datasets import load_dataset, load_from_disk

    try:
        if kind != "saved":
            found = load_dataset(
                kind, data_files=[re.sub(r"([*?[])", r"[\1]", where)], split="train"
            )
        else:
            found = load_from_disk(where) if Path(where).exists() else load_dataset(where)
    except Exception as error:  # the Hub's client raises errors of a dozen classes
        expected = (
            "not a whole data set"
            if Path(where).exists()
            else "no such file or folder, and no data set on the Hugging Face Hub"
        )
        raise DataError(f"{where}: {expected} ({str(error).splitlines()[0][:200]})") from None
    if isinstance(found, dict):
        if len(found) > 1 and "train" not in found:
            raise DataError(f"{where} has the splits {', '.join(found)}; expected one named train")
        found = found.get("train", next(iter(found.values())))
    return found


def _is_saved(path: Path) -> bool:
    return any((path / name).is_file() for name in ("state.json", "dataset_dict.json"))
