"""Reads byte ranges of a file from the Hugging Face Hub or from an untrusted HTTP server.

Peers use this module to read the Parquet files of a run's public dataset. The organiser chooses the
URL, so redirects and response sizes are validated, and no credentials are sent by default. Requests
use the Hub client's HTTP library, and therefore its certificates and proxy settings.
"""

import atexit
import io
import ipaddress
import os
import re
import shutil
import socket
import tempfile
import urllib.request
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from functools import cache, partial
from http import HTTPStatus
from http.cookiejar import CookieJar, DefaultCookiePolicy
from pathlib import Path
from typing import IO

lazy import httpx2
lazy from huggingface_hub import constants
lazy from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

from decentra.errors import DataError, iter_causes
from decentra.runtime.outages import HUB, Retrier, find_outage

TIMEOUT_S = 60.0  # The socket idle timeout.
MAX_REDIRECTS = 10
MIN_FREE_BYTES = 1 << 30  # The disk space that must remain free after downloading a whole file.
SMALL_FILE_BYTES = 1 << 20  # A file up to this size is exempt from `MIN_FREE_BYTES`.
GATED = (
    "the dataset is gated, and peers read a run's dataset without logging in. Choose a dataset "
    "that is not gated, or let each peer that has access train on it with 'decentra join --data'"
)

# VPNs such as Clash, sing-box and Surge resolve every name to an address in this reserved network.
_FAKE_IP_NETWORK = ipaddress.ip_network("198.18.0.0/15")
# Rejects percent-escapes in host names. A proxy may decode them, and so connect to a different host
# than the one that was validated.
_VALID_SERVER = re.compile(rb"([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?")


class GoneFromHub(DataError):
    """The Hub does not serve a dataset's file to anonymous clients."""


def is_hub_url(url: str) -> bool:
    """Returns whether `url` belongs to a dataset on the Hub that this machine is set up to use."""
    return url.startswith(f"{constants.ENDPOINT}/datasets/")


def describe_server(url: str) -> str:
    """Returns what to call the server of a dataset's URL in messages."""
    return HUB if is_hub_url(url) else "the dataset's server"


@cache
def _client() -> httpx2.Client:
    no_cookies = CookieJar(DefaultCookiePolicy(allowed_domains=()))
    headers = {"User-Agent": "decentra", "Accept-Encoding": "identity"}
    try:
        client = httpx2.Client(headers=headers, cookies=no_cookies, timeout=TIMEOUT_S)
    except (httpx2.InvalidURL, OSError, ValueError) as error:  # Its message may have a password.
        raise DataError(
            f"this machine's network settings are invalid ({type(error).__name__}); expected "
            "http(s):// or socks5:// URLs in HTTP_PROXY, HTTPS_PROXY and ALL_PROXY, and an "
            "existing file in SSL_CERT_FILE, if they are set"
        ) from None
    atexit.register(client.close)
    return client


def open_url(url: str, headers: Mapping[str, str] | None = None) -> httpx2.Response:
    """Sends a GET request, and returns the successful response before reading its body.

    The caller must close the response. Redirects from the Hub are trusted, as they are for models.
    Other servers must not redirect to this machine or its private network (SSRF protection).

    Raises:
        DataError: If the URL is invalid or the server redirects to a disallowed address.
        httpx2.HTTPError: If the server is unreachable or returns an error status.
        OSError: If the target of a redirect cannot be resolved.
    """
    try:
        return _follow_redirects(url, headers)
    except (httpx2.HTTPError, httpx2.InvalidURL, UnicodeError) as error:
        invalid = (httpx2.InvalidURL, httpx2.UnsupportedProtocol, UnicodeError)
        if not any(isinstance(cause, invalid) for cause in iter_causes(error)):
            raise
        raise DataError(
            f"{url:.200} is an invalid URL or redirects to one: {error!r:.100}"
        ) from None


def _follow_redirects(url: str, headers: Mapping[str, str] | None) -> httpx2.Response:
    # The library could follow redirects itself, but would read their bodies without a size limit.
    request = _client().build_request("GET", url, headers=headers)
    for _ in range(MAX_REDIRECTS):
        response = _client().send(request, stream=True)
        if response.is_success:
            return response
        response.close()
        redirect = response.next_request  # Has no Authorization header if the server differs.
        if redirect is None:
            return response.raise_for_status()
        if not (is_hub_url(url) or _may_redirect(request.url, redirect.url)):
            raise DataError(
                f"{url:.200} redirects to {str(redirect.url)!r:.100}; "
                "expected the same server, or http(s) at a public address"
            )
        request = redirect
    raise DataError(f"{url:.200} redirects more than {MAX_REDIRECTS} times")


def _may_redirect(source: httpx2.URL, target: httpx2.URL) -> bool:
    is_valid_server = _VALID_SERVER.fullmatch(target.netloc) and not target.userinfo
    if target.scheme not in ("http", "https") or not is_valid_server:
        return False
    if (source.scheme, source.netloc) == (target.scheme, target.netloc):
        return True
    host = target.raw_host.decode()
    try:
        addresses = [ipaddress.ip_address(info[4][0]) for info in socket.getaddrinfo(host, None)]
    except socket.gaierror:
        has_proxy = target.scheme in urllib.request.getproxies()
        if has_proxy and not urllib.request.proxy_bypass(target.netloc.decode()):
            return True  # The proxy performs DNS resolution.
        raise
    # A fake address hides where the name leads. With TLS, the request is only sent to a server
    # that has a trusted certificate for the name.
    is_fake = any(address in _FAKE_IP_NETWORK and str(address) != host for address in addresses)
    is_public = all(address.is_global for address in addresses)
    return is_public or (is_fake and target.scheme == "https")


def read_body(response: httpx2.Response, max_bytes: int, into: bytearray) -> None:
    """Appends up to `max_bytes` of a response to `into`, which keeps them if the transfer fails."""
    end = len(into) + max_bytes
    for chunk in response.iter_raw():
        has_excess = len(into) + len(chunk) > end
        into += chunk[: end - len(into)]
        if has_excess:
            return


def describe_failure(error: Exception) -> str:
    """Returns a short reason for an error of `open_url`, without the signed URL of a redirect."""
    if outage := find_outage(error):
        return outage.reason
    if isinstance(error, httpx2.HTTPStatusError):
        return f"HTTP status {error.response.status_code}"
    return f"{error!s:.200}"


class RemoteFile(io.RawIOBase):
    """A seekable, read-only file at an http(s) URL.

    If the server does not support range requests, the whole file is downloaded to a temporary file.

    Args:
        url: The URL of the file.
        num_bytes: The expected file size, or None to accept any size.
        retrier: Retries temporary failures. By default, the server is not known to exist.
        with_token: Whether to send the user's Hub token, which raises the rate limit. It is only
            sent to the Hub. Never set this for a dataset that somebody else has chosen, because it
            could be one of the user's private datasets.
        fallback_url: Replaces `url` if the Hub no longer has that file.

    Attributes:
        size: The file size in bytes.
        has_ranges: Whether the server supports range requests.

    Raises:
        DataError: If the file cannot be downloaded or has an unexpected size. `read` can also
            raise this error.
    """

    def __init__(
        self,
        url: str,
        num_bytes: int | None,
        retrier: Retrier | None = None,
        *,
        with_token: bool = False,
        fallback_url: str | None = None,
    ) -> None:
        self.size = num_bytes or 0
        self.has_ranges = True
        self._url = url
        self._retrier = retrier or Retrier(describe_server(url), is_known=False)
        self._with_token = with_token
        self._fallback_url = fallback_url
        self._cdn_url: str | None = None  # Where the Hub has most recently redirected to.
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
        try:
            return self._retrier.call(partial(self._fetch, start, num_bytes, bytearray()))
        except (httpx2.HTTPError, OSError) as error:
            reason = f"{self._url} cannot be fetched ({describe_failure(error)})"
            if isinstance(error, httpx2.HTTPStatusError) and not find_outage(error):
                if error.response.headers.get("X-Error-Code") == "GatedRepo":
                    raise DataError(f"{reason}: {GATED}") from None
                if is_hub_url(self._url):
                    raise GoneFromHub(f"{reason}; it was deleted or is not public") from None
            raise DataError(
                f"{reason}; the URL must be public and reachable from this machine"
            ) from None

    def _fetch(self, start: int, num_bytes: int, received: bytearray) -> bytes:
        """Returns a range of the file. `received` holds the bytes from interrupted attempts."""
        if self._copy is None and len(received) < num_bytes:
            requested = f"{start + len(received)}-{start + num_bytes - 1}"
            with closing(self._open({"Range": f"bytes={requested}"})) as response:
                if response.status_code == HTTPStatus.PARTIAL_CONTENT:
                    self._read_part(response, requested, num_bytes, received)
                else:
                    self._copy = self._download(response)
                    self.has_ranges = False
        if self._copy is None:
            return bytes(received)
        self._copy.seek(start)
        return self._copy.read(num_bytes)

    def _open(self, headers: dict[str, str]) -> httpx2.Response:
        """Requests the file, bypassing the Hub's rate limit while the CDN's signed URL is valid."""
        if not is_hub_url(self._url):
            return open_url(self._url, headers)
        if self._cdn_url is not None:
            with suppress(httpx2.HTTPError, DataError):
                return open_url(self._cdn_url, headers)
            self._cdn_url = None
        response = self._open_at_hub(headers)
        if not is_hub_url(str(response.url)):
            self._cdn_url = str(response.url)
        return response

    def _open_at_hub(self, headers: dict[str, str]) -> httpx2.Response:
        credentials = build_hf_headers() if self._with_token else {}
        try:
            return open_url(self._url, credentials | headers)
        except httpx2.HTTPStatusError as error:
            status = error.response.status_code
            if self._with_token and status == HTTPStatus.UNAUTHORIZED:
                self._with_token = False  # The token has expired, and a public file needs none.
                return self._open_at_hub(headers)
            if self._fallback_url is not None and status == HTTPStatus.NOT_FOUND:
                self._url, self._fallback_url = self._fallback_url, None
                return self._open_at_hub(headers)
            if status == HTTPStatus.FORBIDDEN and not is_hub_url(str(error.request.url)):
                raise ConnectionError("its CDN has refused a signed URL") from None
            raise

    def _read_part(
        self, response: httpx2.Response, requested: str, num_bytes: int, received: bytearray
    ) -> None:
        part, _, size = response.headers.get("Content-Range", "").partition("/")
        self._check_size(size)
        if part != f"bytes {requested}":
            raise ConnectionError(f"expected bytes {requested}, got {part!r:.40}")
        read_body(response, num_bytes - len(received), received)
        if len(received) < num_bytes:
            raise ConnectionError("the download was interrupted")

    def _download(self, response: httpx2.Response) -> IO[bytes]:
        self._check_size(response.headers.get("Content-Length", ""))
        folder = Path(tempfile.gettempdir())
        if self.size > max(SMALL_FILE_BYTES, shutil.disk_usage(folder).free - MIN_FREE_BYTES):
            raise DataError(
                f"{self._url} does not support range requests, and {folder} has no space for its "
                f"{self.size / 1e9:.1f} GB; set TMPDIR to a folder on another disk"
            )
        with ExitStack() as on_failure:
            copy = on_failure.enter_context(tempfile.TemporaryFile())
            for chunk in response.iter_raw():
                copy.write(chunk)
                if copy.tell() >= self.size:
                    on_failure.pop_all()
                    return copy
            raise ConnectionError("the download was interrupted")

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
