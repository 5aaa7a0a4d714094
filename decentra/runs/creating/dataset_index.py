"""Lists the Parquet files under a URL, and records why any other entries were skipped.

This serves `init --dataset` for datasets on a plain web server. Folders are listed by following the
links in the server's HTML index pages.
"""

import re
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from html.parser import HTMLParser
from urllib.parse import unquote, urljoin

lazy import httpx2

from decentra.config.dataset import MAX_FILES, is_folder_url, is_parquet_name, quote_path, quote_url
from decentra.data.remote_file import describe_failure, open_url, read_body
from decentra.data.report import Tally, add_to_tally
from decentra.data.splits import find_evaluation_files
from decentra.errors import ConfigError, DataError
from decentra.runtime.outages import Retrier
from decentra.runtime.text import common_prefix

MAX_INDEX_BYTES = 4 << 20
_BOOKKEEPING_FOLDERS = ("_temporary/", "_delta_log/")  # Created by Spark and Delta Lake.
_NAMING_HINT = (
    "expected owner/name on the Hugging Face Hub, or the plain http(s) URL of a Parquet file or "
    "of a folder of Parquet files. Peers train on local files with 'decentra join --data'"
)


@dataclass
class UrlListing:
    """The files of a dataset that is hosted on a web server.

    Attributes:
        folder_url: The URL of the folder that contains all files.
        names: The file paths relative to `folder_url`, without percent-encoding.
        unread: The skipped entries, grouped by reason.
    """

    folder_url: str
    names: list[str]
    unread: dict[str, Tally]


def list_urls(
    patterns: Sequence[str], config: str | None, split: str | None, retrier: Retrier
) -> UrlListing:
    """Returns the Parquet files that match the URL patterns. See `list_dataset` for the arguments.

    Raises:
        ConfigError: If a pattern is not a plain URL, or the files are on more than one server.
        DataError: If a specified folder has no readable index page.
    """
    skipped_files: dict[str, Tally] = {}
    urls: list[str] = []
    for pattern in patterns:
        folder_url, requested = _split_pattern(pattern, config)
        is_one_file = requested is not None and "*" not in requested
        names = (
            [str(requested)]
            if is_one_file
            else list(_walk(folder_url, requested, skipped_files, retrier))
        )
        matches = [name for name in names if _matches(name, requested)]
        evaluation_files = find_evaluation_files(matches) if len(matches) > 1 else set()
        for name in names:
            if reason := _skip_reason(name, requested, split, evaluation_files):
                add_to_tally(skipped_files, reason, name)
            else:
                urls.append(folder_url + quote_path(name))

    urls = sorted(set(urls))  # The held-out split must not depend on the argument order.
    folder_url = common_prefix(urls).rpartition("/")[0] + "/"
    if urls and not is_folder_url(folder_url):
        raise ConfigError("--dataset: all files of a dataset must be on the same server")
    return UrlListing(
        folder_url, [unquote(url.removeprefix(folder_url)) for url in urls], skipped_files
    )


def _split_pattern(pattern: str, config: str | None) -> tuple[str, str | None]:
    """Splits a pattern into a folder URL and a file name or glob, which is None for all files."""
    requested = None
    if pattern.lower().endswith((".parquet", "*")):
        if config is not None:
            raise ConfigError(
                "--dataset-config selects a subfolder, so --dataset must be a folder's URL"
            )
        folder, _, last_part = pattern.rpartition("/")
        requested = unquote(last_part)
    else:
        folder = pattern.removesuffix("/") + ("" if config is None else f"/{config}")
    folder_url = quote_url(f"{folder}/")
    if not is_folder_url(folder_url):
        raise ConfigError(f"--dataset {pattern!r:.200}: {_NAMING_HINT}")
    return folder_url, requested


def _matches(name: str, requested: str | None) -> bool:
    """Returns whether the name matches the glob pattern. The only wildcard is `*`."""
    parts = (requested or "*").split("*")
    return re.fullmatch(".*".join(map(re.escape, parts)), name, re.DOTALL) is not None


def _skip_reason(
    name: str, requested: str | None, split: str | None, evaluation_files: set[str]
) -> str:
    if not name.lower().endswith(".parquet"):
        return "not Parquet"
    if not is_parquet_name(name):
        return "a name that is too long, or has a backslash or an unprintable character"
    if not _matches(name, requested):
        return f"does not match {requested}"
    if split is None:
        return "a test or validation split" if name in evaluation_files else ""
    has_word = re.search(rf"(?<![A-Za-z]){re.escape(split)}(?![A-Za-z])", name)
    return "" if has_word else f"not in the split {split}"


def _walk(
    root_url: str, requested: str | None, skipped_files: dict[str, Tally], retrier: Retrier
) -> Iterator[str]:
    """Yields the paths of the files under a folder, skipping subfolders if `requested` is set."""
    folders = deque([""])
    for _ in range(MAX_FILES):
        if not folders:
            return
        folder = folders.popleft()
        try:
            entries = _parse_entries(root_url + quote_path(folder), retrier)
        except DataError:
            if not folder:
                raise
            add_to_tally(skipped_files, "a folder without a readable directory listing", folder)
            continue
        for entry in entries:
            path = folder + entry
            if entry.startswith(".") or entry in _BOOKKEEPING_FOLDERS:
                add_to_tally(skipped_files, "hidden, or internal to a tool", path)
            elif not entry.endswith("/"):
                yield path
            elif requested is not None:
                add_to_tally(skipped_files, f"a subfolder, which {requested} does not match", path)
            elif is_parquet_name(f"{path}a.parquet"):
                folders.append(path)
            else:
                add_to_tally(skipped_files, "a folder whose name is too long or unprintable", path)
    raise ConfigError(
        f"--dataset {root_url}: found more than {MAX_FILES} folders; specify a subfolder"
    )


def _read_index(folder_url: str) -> bytearray:
    page = bytearray()
    with closing(open_url(folder_url)) as response:
        read_body(response, MAX_INDEX_BYTES + 1, page)
    if len(page) > MAX_INDEX_BYTES:
        raise OSError(f"the index page is larger than {MAX_INDEX_BYTES >> 20} MiB")
    return page


def _parse_entries(folder_url: str, retrier: Retrier) -> list[str]:
    """Returns the entry names that an index page links to. Folder names end with a slash."""
    try:
        page = retrier.call(partial(_read_index, folder_url))
    except (httpx2.HTTPError, OSError) as error:
        raise DataError(
            f"--dataset {folder_url}: could not read the directory listing "
            f"({describe_failure(error)}); check the URL, or pass --dataset once for each file"
        ) from None
    parser = _LinkParser(folder_url)
    parser.feed(page.decode(errors="replace"))
    prefix = unquote(folder_url)
    targets = map(unquote, parser.urls)
    entries = {target.removeprefix(prefix) for target in targets if target.startswith(prefix)}
    return sorted(entries - {""})


class _LinkParser(HTMLParser):
    """Collects the link targets of an HTML page, ignoring query strings and in-page anchors."""

    def __init__(self, page_url: str) -> None:
        super().__init__()
        self.urls: list[str] = []
        self._page_url = page_url

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        link = re.split(r"[?#]", dict(attrs).get("href") or "")[0]
        if tag == "a" and link:
            with suppress(ValueError):  # Ignore links that are not valid URLs.
                self.urls.append(urljoin(self._page_url, link))
