"""decentra's errors over gRPC and back: one context manager for each side. No other module looks at
a status code.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import grpc

from decentra import errors
from decentra.errors import DecentraError, LogBehind, RejectedPayload, Unreachable, without_escapes

MAX_DETAIL_CHARS = 1000
ERROR_KEY, REASON_KEY = "decentra-error", "decentra-reason"


@asynccontextmanager
async def answering(context: Any, on_bug: Callable[[Exception], None]) -> AsyncIterator[None]:
    """Server side: what the block raises ends the call. A bug is handed to ``on_bug`` and tells the
    caller nothing.
    """
    try:
        yield
    except DecentraError as error:
        detail = error.detail if isinstance(error, RejectedPayload) else str(error)
        reason = str(error.number) if isinstance(error, LogBehind) else getattr(error, "reason", "")
        await context.abort(
            grpc.StatusCode.ABORTED,
            detail[:MAX_DETAIL_CHARS],
            ((ERROR_KEY, type(error).__name__), (REASON_KEY, reason)),
        )
    except (
        grpc.aio.InternalError
    ):  # what was written did not leave: the caller is gone and needs no answer
        return
    except Exception as error:
        on_bug(error)
        await context.abort(
            grpc.StatusCode.INTERNAL, "the averaging service failed on this call; its log says why"
        )


@contextmanager
def calling(address: str, call: Any = None) -> Iterator[None]:
    """Client side: whatever gRPC raises in the block becomes an error of ours that names
    ``address``.
    """
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise error_of(error.code(), error.details(), error.trailing_metadata(), address) from None
    except (grpc.aio.UsageError, asyncio.InvalidStateError):
        raise Unreachable(
            f"the stream to the averaging service at {address} has ended; attend again"
        ) from None
    except asyncio.CancelledError:
        # A call that the other side cancelled raises the same exception as a cancelled task; only
        # the latter may go on.
        task = asyncio.current_task()
        if call is not None and call.cancelled() and task is not None and not task.cancelling():
            raise Unreachable(
                f"the averaging service at {address} ended the stream; it may be restarting, attend again"
            ) from None
        raise


async def ending_of(call: Any, address: str) -> DecentraError:
    """Why a stream that is done has ended."""
    if await call.code() == grpc.StatusCode.OK:
        return Unreachable(
            f"the averaging service at {address} has closed the stream; attend again"
        )
    return error_of(
        await call.code(), await call.details(), await call.trailing_metadata(), address
    )


def error_of(code: Any, details: str | None, metadata: Any, address: str) -> DecentraError:
    """The error behind a failed call's status: the service's own, or what gRPC says of the
    connection.
    """
    told = {str(key): without_escapes(str(value)) for key, value in metadata or ()}
    detail = without_escapes(details or "no details")
    kind = getattr(errors, told.get(ERROR_KEY, ""), None)
    if kind is RejectedPayload:
        return RejectedPayload(
            told.get(REASON_KEY, "malformed"), detail, peer=f"this machine, judged by {address}"
        )
    if kind is LogBehind and told.get(REASON_KEY, "").isdecimal():
        return LogBehind(detail, int(told[REASON_KEY]))
    if isinstance(kind, type) and issubclass(kind, DecentraError):
        error = kind.__new__(kind)  # some are made from more than a sentence
        error.args = (f"the averaging service at {address}: {detail}",)
        return error
    if code == grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in detail:
        return RejectedPayload(
            "size", f"a message between us and {address} is too large: {detail}", peer=address
        )
    return Unreachable(
        f"the averaging service at {address} does not answer ({code.name}: {detail[:300]}); it may be down or restarting"
    )
