"""Resumable downloads from the Hugging Face Hub that are retried during outages.

If the connection stalls, the `huggingface_hub` client times out after a few seconds and deletes the
partial file. This module therefore downloads weights itself. It writes them to `blobs/ETAG` in the
client's documented cache layout, so the client then treats them as cached.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path

from filelock import FileLock
lazy from huggingface_hub import (
    constants,
    get_hf_file_metadata,
    get_session,
    hf_hub_url,
    hf_raise_for_status,
    try_to_load_from_cache,
)
lazy from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

from decentra.errors import IntegrityError
from decentra.hub.files import hash_file, is_weights_name
from decentra.ids import is_digest
from decentra.protocol import timing
from decentra.runtime import activity
from decentra.runtime.outages import HUB, Retrier

_PLAIN_ETAG = re.compile(r"[\w-]{1,128}", re.ASCII)  # The ETag is used as a file name.


@dataclass(frozen=True)
class HubFile:
    """A file on the Hub that is not in the local cache.

    Attributes:
        url: The download URL.
        num_bytes: The file size reported by the Hub.
        blob: The destination path in the cache. None for files that are left to the Hub client to
            download, such as auxiliary files.
    """

    url: str
    num_bytes: int
    blob: Path | None

    def count_missing_bytes(self) -> int:
        """Returns the number of bytes that remain to be downloaded."""
        for path in (self.blob, _partial_path(self.blob)) if self.blob else ():
            with suppress(FileNotFoundError):
                return max(0, self.num_bytes - path.stat().st_size)
        return self.num_bytes


def find_missing_file(name: str, revision: str | None, file_name: str) -> HubFile | None:
    """Returns a file's Hub metadata, or None if the file is cached or offline mode is enabled."""
    is_cached = try_to_load_from_cache(name, file_name, revision=revision) is not None
    if is_cached or constants.is_offline_mode():
        return None
    url = hf_hub_url(name, file_name, revision=revision)
    metadata = get_hf_file_metadata(url, timeout=timing.IDLE_S)
    num_bytes = metadata.size or 0
    etag = metadata.etag or ""
    is_served_by_http = 0 < num_bytes <= constants.MAX_HTTP_DOWNLOAD_SIZE
    if not (is_weights_name(file_name) and is_served_by_http and _PLAIN_ETAG.fullmatch(etag)):
        return HubFile(url, num_bytes, None)
    repository = Path(constants.HF_HUB_CACHE) / f"models--{name.replace('/', '--')}"
    return HubFile(url, num_bytes, repository / "blobs" / etag)


def download_blob(file: HubFile, on_progress: Callable[[int], None]) -> None:
    """Downloads a file to `file.blob`, resuming any partial download.

    Does nothing if `file.blob` is None.

    Args:
        file: The result of `find_missing_file`.
        on_progress: A callback that receives the number of bytes of the file written so far.

    Raises:
        IntegrityError: If the Hub sends the wrong byte range or more bytes than expected.
    """
    if file.blob is None:
        return
    path = _partial_path(file.blob)
    lock = FileLock(file.blob.with_suffix(".lock"))
    with activity.step("waiting for another process that downloads the same model"):
        held_lock = lock.acquire()
    with held_lock:
        while not file.blob.exists():
            has_partial_file = path.exists()
            path.touch()
            Retrier(HUB, is_known=True).call(partial(_resume_download, file, path, on_progress))
            # A power failure can corrupt a partial file. The ETag of a weight file is its SHA-256.
            can_check = has_partial_file and is_digest(file.blob.name)
            if can_check and hash_file(path) != file.blob.name:
                activity.print_line("a resumed download has the wrong checksum; restarting it")
                path.unlink()
            else:
                path.replace(file.blob)


def _partial_path(blob: Path) -> Path:
    return blob.with_suffix(".incomplete")


def _resume_download(file: HubFile, path: Path, on_progress: Callable[[int], None]) -> None:
    start = path.stat().st_size
    if start >= file.num_bytes:
        return
    headers = build_hf_headers() | {"Accept-Encoding": "identity"}
    if start:
        headers["Range"] = f"bytes={start}-"
    request = get_session().stream(
        "GET",
        file.url,
        headers=headers,
        follow_redirects=True,  # The client does not forward the token to other servers.
        timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,  # This is an idle timeout, not a total limit.
    )
    # Write at explicit offsets instead of appending. On file systems without working locks,
    # concurrent processes then write identical bytes to the same positions.
    with request as response, path.open("r+b") as output:
        hf_raise_for_status(response)
        if response.status_code == HTTPStatus.PARTIAL_CONTENT:
            part = response.headers.get("Content-Range", "")
            if not part.startswith(f"bytes {start}-"):
                raise IntegrityError(f"{file.url}: expected bytes from {start}, got {part!r:.60}")
            output.seek(start)
        for chunk in response.iter_bytes():
            if output.tell() + len(chunk) > file.num_bytes:
                raise IntegrityError(f"{file.url} has more than its {file.num_bytes} bytes")
            output.write(chunk)
            on_progress(output.tell())
        if output.tell() < file.num_bytes:
            raise ConnectionError("the download was interrupted")
