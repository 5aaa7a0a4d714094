"""The past of a run: round by round, as its log says, and the loss of its peers over time, as
they said. Entries in, values out; no I/O.
"""

from __future__ import annotations

import csv
import io
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from decentra.errors import ConfigError
from decentra.ids import DENSE, Digest, FragmentId, PeerId, experts_of, module_of_fragment, short
from decentra.protocol import log
from decentra.protocol.messages import PeerProgress
from decentra.protocol.names import Kind, Subject


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """An entry that moved weights."""

    number: int
    num_fragments: int
    num_tokens: (
        int  # those that trained the dense module; without one, those that it credits to the run
    )
    num_bytes: int  # size of its updates
    num_peers: int  # whose deltas it has


def merges(entries: Iterable[log.Entry]) -> list[RoundRecord]:
    """In the log's order."""
    found = list[RoundRecord]()
    for entry in entries:
        if isinstance(entry, log.Commit):
            tokens = max(
                (
                    sum(move.tokens)
                    for move in entry.moves
                    if module_of_fragment(move.fragment) == DENSE
                ),
                default=sum(move.num_credited_tokens for move in entry.moves),
            )
            peers = {sender.peer for sender in entry.senders}
            found.append(
                RoundRecord(
                    len(found) + 1,
                    len(entry.moves),
                    tokens,
                    sum(move.num_bytes for move in entry.moves),
                    len(peers),
                )
            )
    return found


def tokens_per_peer(entries: Iterable[log.Entry]) -> dict[PeerId, int]:
    """Tokens that each peer contributed."""
    most = Counter[tuple[PeerId, str, int]]()  # fragments of one delta may be in several entries
    for entry in entries:
        most |= (
            {(one.peer, one.process, one.serial): one.num_tokens for one in entry.senders}
            if isinstance(entry, log.Commit)
            else {}
        )
    found = Counter[PeerId]()
    for (peer, _, _), num_tokens in most.items():
        found[peer] += num_tokens
    return dict(found)


def tokens_per_expert(entries: Iterable[log.Entry], num_experts: int) -> list[int]:
    """Inside merged rounds: an expert that lags behind has few peers or few tokens."""
    tokens = [0] * num_experts
    for entry in entries:
        most: Counter[int] = Counter()  # several fragments may have parts of the same experts
        for move in entry.moves if isinstance(entry, log.Commit) else ():
            most |= Counter(
                dict(zip(experts_of(module_of_fragment(move.fragment)), move.tokens, strict=False))
            )
        for expert, num_tokens in most.items():
            tokens[expert] += num_tokens
    return tokens


# ---------------------------------------------------------------- going back


@dataclass(frozen=True, slots=True)
class RollbackRecord:
    """An entry that brought earlier weights back: those that fragments had from merge ``oldest`` to
    merge ``newest``. These count rounds, see ``log.num_rounds``.
    """

    entry: int
    num_merges: int  # rounds before it
    oldest: int
    newest: int
    reason: str

    def __str__(self) -> str:
        when = (
            f"merge {self.oldest}"
            if self.oldest == self.newest
            else f"merges {self.oldest} to {self.newest}"
        )
        return f"after merge {self.num_merges} the run took the weights of {when}{'' if self.newest else ', its first ones'}: {self.reason}"


def _replayed(
    lines: Iterable[log.LogEntry],
) -> Iterator[tuple[log.LogEntry, int, Iterable[log.FragmentState]]]:
    """Each line, the number of rounds after it, and the fragments that it moved."""
    fragment_states = dict[FragmentId, log.FragmentState]()
    for line in lines:
        moved = log.after(fragment_states, line.number, line.entry)
        if isinstance(line.entry, log.Checkpoint):  # a restored log may lack the entries before it
            moved = {one.fragment: one for one in line.entry.fragment_states}
        fragment_states |= moved
        yield line, log.num_rounds(fragment_states.values()), moved.values()


def count_rounds(lines: Iterable[log.LogEntry]) -> int:
    """Returns the number of rounds after the last of these lines, see ``log.num_rounds``."""
    return max((num_rounds for _, num_rounds, _ in _replayed(lines)), default=0)


def entry_then(lines: Iterable[log.LogEntry], to: int | None, before: str | None) -> int:
    """Number of the last entry before the merge that follows round ``to``, or before a
    peer's first delta. Raises ConfigError.
    """
    lines = list(lines)
    names = {
        line.entry.peer: line.entry.name for line in lines if isinstance(line.entry, log.Admitted)
    }
    peer = None
    if before is not None:
        subject = Subject.parse(before)
        # a restored log may lack the admission
        peer = subject.find(names) or (subject.value if subject.kind is Kind.ID else None)
    num_merges = 0
    has_dense_module = False
    for line, num_after, moved in _replayed(lines):
        has_dense_module = has_dense_module or log.has_dense_module(
            fragment_state.fragment for fragment_state in moved
        )
        # without a dense module a round is counted when it opens, and lasts until the next one does
        is_next_round = num_merges == to and (has_dense_module or num_after > num_merges)
        senders = line.entry.senders if isinstance(line.entry, log.Commit) else ()
        if senders and (
            is_next_round if before is None else any(sender.peer == peer for sender in senders)
        ):
            return line.number - 1
        num_merges = num_after
    if to is None:
        raise ConfigError(f"no delta of {before!r} is in the log; 'decentra status' shows names")
    raise ConfigError(
        f"--to: expected a merge of the log before the newest one, which is {num_merges}, got {to}"
    )


def rollbacks(lines: Iterable[log.LogEntry]) -> list[RollbackRecord]:
    """In the log's order. Weights that the log never named, as after a restored host, count as the
    newest.
    """
    found, made_at = list[RollbackRecord](), dict[Digest, int]()
    for line, num_merges, moved in _replayed(lines):
        merges_then = []
        for one in moved:  # a fragment may move before the slowest one of the dense module
            own = (
                one.num_updates
                if module_of_fragment(one.fragment) == DENSE
                else min(1, one.num_updates)
            )
            merges_then.append(made_at.setdefault(one.weights, max(own, num_merges)))
        if isinstance(line.entry, log.Rollback) and merges_then:
            found.append(
                RollbackRecord(
                    line.number, num_merges, min(merges_then), max(merges_then), line.entry.reason
                )
            )
    return found


# ---------------------------------------------------------------- what peers said of themselves


def labels(progress: Sequence[PeerProgress]) -> dict[PeerId, str]:
    """A label for each peer: its name, and the end of its id where that is not enough."""
    names = Counter(one.name for one in progress)
    return {
        one.peer: one.name
        if one.name and names[one.name] == 1
        else f"{one.name} ({short(one.peer)})".strip()
        for one in sorted(progress, key=lambda one: (one.name, one.peer))
    }


def loss_curves(progress: Sequence[PeerProgress]) -> dict[str, list[tuple[float, float]]]:
    """Label of a peer -> (Unix time, loss)."""
    points = {one.peer: one.points for one in progress}
    return {
        label: [(p.time_s, p.loss) for p in points[peer]]
        for peer, label in labels(progress).items()
    }


def _no_formula(name: str) -> str:
    """A spreadsheet would compute a peer's name that begins like one."""
    return f"'{name}" if name.startswith(("=", "+", "-", "@")) else name


def to_csv(progress: Sequence[PeerProgress]) -> str:
    """A row for each peer and time, in the order of time."""
    out = io.StringIO()
    writer = csv.writer(out)
    writer.writerow(("time", "peer", "name", "steps", "tokens", "loss"))
    rows = [
        (p.time_s, _no_formula(one.peer), _no_formula(one.name), p.num_steps, p.num_tokens, p.loss)
        for one in progress
        for p in one.points
    ]
    writer.writerows(
        (f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%dT%H:%M:%SZ}", *row)
        for time_s, *row in sorted(rows)
    )
    return out.getvalue()
