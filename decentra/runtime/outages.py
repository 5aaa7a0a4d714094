"""Retries HTTP requests while a server or the network is temporarily unavailable.

The Hub client's own retries end after about 20 s, and do not cover an interrupted response body.
"""

import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus

lazy import httpx2
lazy from huggingface_hub import HfFileSystem, constants, get_session
lazy from huggingface_hub.errors import HfHubHTTPError, OfflineModeIsEnabled
lazy from huggingface_hub.utils import parse_ratelimit_headers  # type: ignore[attr-defined]

from decentra.errors import DecentraError, iter_causes, without_escapes
from decentra.runtime import activity
from decentra.runtime.system import backoff

FIRST_PAUSE_S = 0.5
MAX_PAUSE_S = 10.0
MAX_REQUESTED_PAUSE_S = 600.0  # The Hub's rate limits are reset every five minutes.
MAX_FIRST_RETRIES = 4  # Applies to a server that may not exist.
REMINDER_S = 240.0  # The same reason is reported at most once in this time.
MAX_REASON_CHARS = 200
HUB = "the Hugging Face Hub"


@dataclass(frozen=True)
class Outage:
    """A failure that may pass.

    Attributes:
        reason: A short, printable description.
        pause_s: How long the server has asked its client to wait, or None.
        is_untrusted: Whether the server's certificate was rejected. This passes if the cause is the
            login page of a public network.
    """

    reason: str
    pause_s: float | None = None
    is_untrusted: bool = False


def find_outage(error: BaseException) -> Outage | None:
    """Returns the temporary failure that caused `error`, or None if retrying cannot help."""
    causes = list(iter_causes(error))
    is_offline = any(isinstance(cause, OfflineModeIsEnabled) for cause in causes)
    if is_offline or isinstance(error, DecentraError):
        return None
    if any(isinstance(cause, ssl.SSLCertVerificationError) for cause in causes):
        reason = (
            "its TLS certificate is not trusted; if a proxy inspects your traffic, set "
            "SSL_CERT_FILE to the proxy's CA certificate"
        )
        return Outage(reason, is_untrusted=True)
    network_errors = (
        httpx2.NetworkError,
        httpx2.ProxyError,
        httpx2.RemoteProtocolError,
        httpx2.TimeoutException,
        ConnectionError,
        TimeoutError,
        socket.gaierror,
    )
    for cause in causes:
        if isinstance(cause, HfHubHTTPError | httpx2.HTTPStatusError):
            return _classify_response(cause.response)
        if isinstance(cause, network_errors):
            reason = " ".join(without_escapes(str(cause)).split())[:MAX_REASON_CHARS]
            return Outage(reason or type(cause).__name__)
    return None


def _classify_response(response: httpx2.Response) -> Outage | None:
    status = response.status_code
    is_limited = status == HTTPStatus.TOO_MANY_REQUESTS
    if not (is_limited or status == HTTPStatus.REQUEST_TIMEOUT or response.is_server_error):
        return None
    reason = f"HTTP status {status}" + ", rate limit reached" * is_limited
    # The Hub describes its rate limit in every response, also if it fails for another reason.
    limit = parse_ratelimit_headers(response.headers)
    if is_limited and limit is not None and limit.remaining == 0:
        return Outage(reason, min(limit.reset_in_seconds, MAX_REQUESTED_PAUSE_S))
    retry_after = response.headers.get("Retry-After", "")
    if retry_after.isdecimal():
        return Outage(reason, min(float(retry_after), MAX_REQUESTED_PAUSE_S))
    return Outage(reason)


@contextmanager
def raise_hidden_outages() -> Iterator[None]:
    """Raises a temporary error if any request to the Hub failed temporarily within the block.

    The `datasets` library takes a file or folder for absent if it could not ask for it. It then
    returns too few files or the wrong splits, or reports that the dataset has no data. Use this as
    a decorator of the function that is passed to `Retrier.call`.
    """
    failures: dict[httpx2.Request, httpx2.Response | None] = {}

    def record_request(request: httpx2.Request) -> None:
        if str(request.url).startswith(constants.ENDPOINT):  # Other servers only add metadata.
            failures[request] = None

    def record_response(response: httpx2.Response) -> None:
        if response.request in failures and _classify_response(response):
            failures[response.request] = response
        else:
            failures.pop(response.request, None)

    hooks = get_session().event_hooks
    hooks["request"].append(record_request)
    hooks["response"].append(record_response)
    try:
        yield
    except Exception as error:  # The library raises many unrelated exception types.
        if not failures or find_outage(error):
            raise
    finally:
        hooks["request"].remove(record_request)
        hooks["response"].remove(record_response)
        if failures:
            HfFileSystem.clear_instance_cache()  # It may have cached an incomplete listing.
    if failures:
        if response := list(failures.values())[-1]:
            response.raise_for_status()
        raise ConnectionError("a request got no response")


class Retrier:
    """Retries the requests to one server with backoff, and reports why. Threads may share it.

    Requests are retried indefinitely. The exception is a server that has never responded and may
    not exist, because the user may have mistyped its name or be offline.

    Args:
        server: The server's name in reports. It is printed unescaped.
        is_known: Whether the server is known to exist, for example because a run names it.
        report: Shows a line to the user.
    """

    def __init__(
        self, server: str, *, is_known: bool, report: Callable[[str], None] = activity.print_line
    ) -> None:
        self._server = server
        self._is_known = is_known
        self._report = report
        self._has_responded = False
        self._is_cancelled = threading.Event()
        self._lock = threading.Lock()
        self._last_reason = ""
        self._reported_at_s = 0.0

    def call[T](self, request: Callable[[], T]) -> T:
        """Returns the result of `request`, or raises its error if that is final."""
        pauses_s = backoff(FIRST_PAUSE_S, MAX_PAUSE_S)
        num_retries = 0
        while True:
            try:
                result = request()
            except Exception as error:  # The Hub client raises many unrelated exception types.
                outage = find_outage(error)
                if outage is None or not self._may_retry(outage, num_retries):
                    raise
                self._log_status(outage)
                with activity.step(f"waiting for {self._server}"):
                    if self._is_cancelled.wait(next(pauses_s) + (outage.pause_s or 0.0)):
                        raise
                num_retries += 1
            else:
                self._has_responded = True
                return result

    def cancel(self) -> None:
        """Makes all waiting and future calls raise their error instead of retrying."""
        self._is_cancelled.set()

    def _may_retry(self, outage: Outage, num_retries: int) -> bool:
        exists = self._is_known or outage.pause_s is not None
        should_keep_retrying = self._has_responded or (exists and not outage.is_untrusted)
        return should_keep_retrying or num_retries < MAX_FIRST_RETRIES

    def _log_status(self, outage: Outage) -> None:
        now_s = time.monotonic()
        with self._lock:
            if outage.reason == self._last_reason and now_s < self._reported_at_s + REMINDER_S:
                return
            self._last_reason = outage.reason
            self._reported_at_s = now_s
        retry_text = f"in {outage.pause_s:.0f} s" if outage.pause_s else "automatically"
        self._report(
            f"{self._server} is unavailable ({outage.reason}). "
            f"Retrying {retry_text}; Ctrl-C stops waiting"
        )
