"""Downloads and tokenises the next rows of a peer's shards while it trains on earlier ones.

    DatasetReader's worker -> a thread of the trainer -> EncoderProcess -> the thread -> a queue

The thread only passes bytes on, so it hardly competes with a step for the GIL. It never forks,
because a step may hold a lock of torch at any time. A block has one line of JSON for each piece.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import NoReturn

from decentra.data.normalize import DataRow
from decentra.data.public import DatasetReader
from decentra.errors import DataError, IntegrityError, describe_error
from decentra.train.rows.encoding import EncodedRow, RowEncoder
from decentra.train.rows.preparation import encode_rows

MAX_QUEUED_BYTES = 16 << 20  # about three million tokens
_BLOCK, _HOSTILE, _FAILED = b"b", b"h", b"f"  # the first byte of an answer of `EncoderProcess`


@dataclass(frozen=True)
class EncodedPiece:
    """A row, or a part of a long document. `ends_row` says that no further part follows."""

    origin: str
    encoded: EncodedRow
    ends_row: bool


def pieces_of(block: bytes) -> Iterator[EncodedPiece]:
    """Yields the pieces of a block from `ShardPrefetcher.take`, and parses each only then."""
    for line in block.splitlines():
        origin, ends_row, fields = json.loads(line)
        encoded = EncodedRow(**fields)
        for sequence in encoded.sequences:
            sequence.setdefault("labels", sequence["input_ids"])
        yield EncodedPiece(origin, encoded, ends_row)


def _line_of(row: DataRow, encoded: EncodedRow) -> bytes:
    if encoded.is_text:  # its labels are its tokens
        encoded.sequences = [{"input_ids": each["input_ids"]} for each in encoded.sequences]
    line = json.dumps([row.origin, row.ends_document, vars(encoded)], separators=(",", ":"))
    return line.encode()


class EncoderProcess:
    """A fork of this process that runs `encode_rows`. Create it before the model is loaded.

    It ends with this object, or when this process does.

    Args:
        encoder: Has the run's tokenizer and settings.
        folder: As for `encode_rows`.
    """

    def __init__(self, encoder: RowEncoder, folder: Path) -> None:
        self._pipe, other_end = Pipe()
        self._in_use = threading.Lock()  # the thread of a closed prefetcher may still encode
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # the child uses no other thread
            pid = os.fork()
        if pid == 0:
            _serve(other_end, encoder, folder)
        other_end.close()
        self.close = weakref.finalize(self, _end_process, pid)

    def encode(self, rows: Sequence[DataRow]) -> bytes:
        """Returns a block with these rows.

        Raises:
            IntegrityError: The template or the tokenizer exceeds the limits.
            DataError: The rows cannot be encoded for another reason.
        """
        try:
            with self._in_use:
                self._pipe.send_bytes(json.dumps([vars(row) for row in rows]).encode())
                answer = self._pipe.recv_bytes()
        except (OSError, EOFError):
            raise DataError("the process that tokenises rows was killed; join again") from None
        kind, content = answer[:1], answer[1:]
        if kind != _BLOCK:
            raise (IntegrityError if kind == _HOSTILE else DataError)(content.decode())
        return content


def _serve(pipe: Connection, encoder: RowEncoder, folder: Path) -> NoReturn:
    try:
        os.setsid()  # Ctrl-C is for the trainer, which may still need rows
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        gc.freeze()  # a collection would copy all pages of the parent
        _keep_only(pipe.fileno())
        while True:
            rows = [DataRow(**fields) for fields in json.loads(pipe.recv_bytes())]
            try:
                lines = [_line_of(*pair) for pair in encode_rows(rows, encoder, folder)]
                answer = _BLOCK + b"\n".join(lines)
            except Exception as error:  # the trainer raises it
                kind = _HOSTILE if isinstance(error, IntegrityError) else _FAILED
                answer = kind + describe_error(error).encode(errors="replace")
            pipe.send_bytes(answer)
    finally:
        os._exit(0)


def _keep_only(descriptor: int) -> None:
    """Lets go of the parent's sockets and pipes, by whose end others notice that of the parent."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for other in map(int, os.listdir("/dev/fd")):
        if other not in (descriptor, devnull):
            os.dup2(devnull, other)


def _end_process(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)  # with the child of `run_with_limits`
    with suppress(ProcessLookupError, ChildProcessError):
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


@dataclass(eq=False)
class _ShardQueue:
    """The blocks of one shard.

    Attributes:
        next_row: The row with which the trainer goes on after the blocks that it has taken.
        rest: The rows that no block has finished.
        offset_bytes: What the blocks have of the first of these.
        blocks: Each with the `next_row` after it. An error takes the place of the last.
    """

    next_row: int
    rest: range
    offset_bytes: int = 0
    blocks: deque[tuple[bytes | Exception, int]] = field(default_factory=deque)


class ShardPrefetcher:
    """Keeps blocks of encoded rows ready, for the shards in the order of reading.

    Args:
        reader: From the first call of `follow` on, only this object may use it.
        encoder: Tokenises its rows.
    """

    def __init__(self, reader: DatasetReader, encoder: EncoderProcess) -> None:
        self._reader = reader
        self._encoder = encoder
        self._queues: dict[int, _ShardQueue] = {}
        self._changed = threading.Condition()
        self._is_closed = False
        threading.Thread(target=self._fill, name="rows", daemon=True).start()

    def follow(self, unread: Mapping[int, range]) -> None:
        """Takes the unread rows of the trainer's shards, by their numbers."""
        if list(unread) != list(self._queues):
            with self._changed:
                self._queues = {
                    number: self._queues.get(number) or _ShardQueue(rows.start, rows)
                    for number, rows in unread.items()
                }
                self._changed.notify_all()

    def is_ready(self, number: int, rows: range, wait_s: float = 0.0) -> bool:
        """Returns whether `take` has a block that begins with the first of these unread rows."""
        with self._changed:
            if self._queues[number].next_row != rows.start:  # another reader has come further
                self._queues[number] = _ShardQueue(rows.start, rows)
                self._changed.notify_all()
            return bool(self._changed.wait_for(lambda: self._queues[number].blocks, wait_s))

    def take(self, number: int) -> bytes:
        """Returns the next block of a shard, once `is_ready` has said so.

        Raises:
            DecentraError: Its rows could not be fetched or encoded.
        """
        with self._changed:
            queue = self._queues[number]
            block, queue.next_row = queue.blocks.popleft()
            self._changed.notify_all()
        if isinstance(block, Exception):
            raise block
        return block

    def close(self) -> None:
        """Ends the thread and the reader's process. Another prefetcher may use the encoder."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._reader.close()

    def _fill(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_closed or self._next_to_fill())
                queue = self._next_to_fill()
            if queue is None or self._is_closed:
                return
            block: bytes | Exception
            try:
                read = self._reader.read(queue.rest, queue.offset_bytes)
                block = self._encoder.encode(read.rows)
                rest = queue.rest[read.num_finished :]
                queue.offset_bytes = read.next_offset_bytes
            except Exception as error:  # `take` raises it, if the trainer gets so far
                block = error
                rest = range(0)
            with self._changed:
                queue.rest = rest
                queue.blocks.append((block, rest.start))
                self._changed.notify_all()

    def _next_to_fill(self) -> _ShardQueue | None:
        num_queued_bytes = 0
        for queue in self._queues.values():
            num_queued_bytes += sum(
                len(each) for each, _ in queue.blocks if isinstance(each, bytes)
            )
            if queue.rest:
                return queue if num_queued_bytes < MAX_QUEUED_BYTES else None
        return None
