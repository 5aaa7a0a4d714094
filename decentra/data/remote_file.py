"""Reads byte ranges of a file from an untrusted HTTP server, without sending credentials.

Peers use this module to read the Parquet files of a run's public dataset. The organiser chooses the
URL, so redirects and response sizes are validated.
"""

from __future__ import annotations

import io
import ipaddress
import os
import re
import shutil
import socket
import tempfile
import time
import urllib.request
from collections.abc import Callable
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import IO, Any
from urllib.error import HTTPError
from urllib.parse import SplitResult, urlsplit

from decentra.errors import DataError

TIMEOUT_S = 60.0  # The socket idle timeout.
FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 30.0
CHUNK_BYTES = 1 << 20
MIN_FREE_BYTES = 1 << 30  # The disk space that must remain free after downloading a whole file.

# Rejects percent-escapes in host names. urllib decodes them before connecting, so it could connect
# to a different host than the one that was validated.
_PLAIN_SERVER = re.compile(r"([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?")


class _RedirectGuard(urllib.request.HTTPRedirectHandler):
    """Blocks redirects to the peer's own machine or private network (SSRF protection)."""

    def redirect_request(self, request: Any, *details: Any) -> Any:
        answer = details[0]
        answer.close()  # The base class would otherwise read a response body of unbounded size.
        source = urlsplit(request.full_url)
        target = urlsplit(details[-1])
        is_same_server = (source.scheme, source.netloc) == (target.scheme, target.netloc)
        if not (is_same_server or _is_public(target)):
            raise DataError(
                f"{request.full_url:.200} redirects to {details[-1]!r:.100}; "
                "expected the same server, or http(s) at a public address"
            )
        return super().redirect_request(request, *details)


def _is_public(url: SplitResult) -> bool:
    if url.scheme not in ("http", "https") or not _PLAIN_SERVER.fullmatch(url.netloc):
        return False
    try:
        addresses = [info[4][0] for info in socket.getaddrinfo(url.hostname, None)]
    except socket.gaierror:
        has_proxy = url.scheme in urllib.request.getproxies()
        if has_proxy and not urllib.request.proxy_bypass(url.netloc):
            return True  # The proxy performs DNS resolution.
        raise
    return all(ipaddress.ip_address(address).is_global for address in addresses)


def open_url(url: str, headers: dict[str, str] | None = None) -> Any:
    """Sends a GET request and returns the response.

    Raises:
        DataError: If the URL is invalid or the server redirects to a disallowed address.
        OSError: If the server is unreachable or returns an error status.
    """
    opener = urllib.request.OpenerDirector()  # `build_opener` would also enable file: and ftp:.
    opener.add_handler(urllib.request.ProxyHandler())
    opener.add_handler(urllib.request.HTTPHandler())
    opener.add_handler(urllib.request.HTTPSHandler())
    opener.add_handler(urllib.request.UnknownHandler())
    opener.add_handler(urllib.request.HTTPDefaultErrorHandler())
    opener.add_handler(urllib.request.HTTPErrorProcessor())
    opener.add_handler(_RedirectGuard())
    request = urllib.request.Request(url, headers={"User-Agent": "decentra", **(headers or {})})
    try:
        return opener.open(request, timeout=TIMEOUT_S)
    except HTTPError as error:
        error.close()
        raise
    except ValueError as error:
        raise DataError(
            f"{url:.200} is an invalid URL or redirects to one: {error!r:.100}"
        ) from None


class RemoteFile(io.RawIOBase):
    """A seekable, read-only file at an http(s) URL.

    If the server does not support range requests, the whole file is downloaded to a temporary file.

    Args:
        url: The URL of the file.
        num_bytes: The expected file size, or None to accept any size.
        on_outage: A callback that receives a description of a transient network or server failure.
            The request is then retried indefinitely. If None, such a failure raises DataError.

    Attributes:
        size: The file size in bytes.
        has_ranges: Whether the server supports range requests.

    Raises:
        DataError: If the file cannot be downloaded or has an unexpected size. `read` can also
            raise this error.
    """

    def __init__(
        self, url: str, num_bytes: int | None, on_outage: Callable[[str], None] | None = None
    ) -> None:
        self.size = num_bytes or 0
        self.has_ranges = True
        self._url = url
        self.on_outage = on_outage
        self._position = 0
        self._copy: IO[bytes] | None = None
        self._fetch_with_retries(0, 1)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self.size}
        self._position = max(0, origins[whence] + offset)
        return self._position

    def read(self, size: int = -1) -> bytes:
        num_left = self.size - self._position
        num_bytes = num_left if size < 0 else min(size, num_left)
        if num_bytes <= 0:
            return b""
        data = self._fetch_with_retries(self._position, num_bytes)
        self._position += num_bytes
        return data

    def close(self) -> None:
        if self._copy is not None:
            self._copy.close()
        super().close()

    def _fetch_with_retries(self, start: int, num_bytes: int) -> bytes:
        pause_s = FIRST_PAUSE_S
        while True:
            try:
                return self._fetch(start, num_bytes)
            except (OSError, HTTPException) as error:
                reason = f"{self._url} cannot be fetched ({error!s:.200})"
                if self.on_outage is None or not _may_pass(error):
                    raise DataError(
                        f"{reason}; the URL must be public and reachable from this machine"
                    ) from None
                if pause_s == FIRST_PAUSE_S:
                    self.on_outage(reason)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_PAUSE_S)

    def _fetch(self, start: int, num_bytes: int) -> bytes:
        if self._copy is None:
            wanted = f"{start}-{start + num_bytes - 1}"
            with open_url(self._url, {"Range": f"bytes={wanted}"}) as answer:
                if answer.status == HTTPStatus.PARTIAL_CONTENT:
                    return self._read_part(answer, wanted, num_bytes)
                self._copy = self._download(answer)
                self.has_ranges = False
        self._copy.seek(start)
        return self._copy.read(num_bytes)

    def _read_part(self, answer: Any, wanted: str, num_bytes: int) -> bytes:
        part, _, size = answer.headers.get("Content-Range", "").partition("/")
        self._check_size(size)
        data: bytes = answer.read(num_bytes)
        if part != f"bytes {wanted}" or len(data) < num_bytes:
            raise ConnectionError(f"expected bytes {wanted}, got {len(data)} bytes of {part!r:.40}")
        return data

    def _download(self, answer: Any) -> IO[bytes]:
        self._check_size(answer.headers.get("Content-Length", ""))
        folder = Path(tempfile.gettempdir())
        if self.size > max(CHUNK_BYTES, shutil.disk_usage(folder).free - MIN_FREE_BYTES):
            raise DataError(
                f"{self._url} does not support range requests, and {folder} has no space for its "
                f"{self.size / 1e9:.1f} GB; set TMPDIR to a folder on another disk"
            )
        copy = tempfile.TemporaryFile()  # noqa: SIM115  # Closed by `RemoteFile.close`.
        while copy.tell() < self.size:
            chunk = answer.read(min(CHUNK_BYTES, self.size - copy.tell()))
            if not chunk:
                copy.close()
                raise ConnectionError("the download was interrupted")
            copy.write(chunk)
        return copy

    def _check_size(self, announced: str) -> None:
        is_number = announced.isascii() and announced.isdecimal() and len(announced) < 20
        if not is_number or int(announced) == 0:
            raise DataError(f"{self._url}: expected a file size, got {announced!r:.40}")
        if self.size not in (0, int(announced)):
            raise DataError(
                f"{self._url} has {announced} bytes, but the run declares {self.size}; "
                "the dataset has changed since the run began"
            )
        self.size = int(announced)


def _may_pass(error: Exception) -> bool:
    if not isinstance(error, HTTPError):
        return True
    is_busy = error.code in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUEST_TIMEOUT)
    return is_busy or error.code >= HTTPStatus.INTERNAL_SERVER_ERROR
