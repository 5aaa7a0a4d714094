"""Deals the rows of one table to several peers, and those of a test table in the same way.

Shapes: P peers.
"""

from __future__ import annotations

import json
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from decentra.data.files import is_saved_dataset, split_location
from decentra.data.normalize import find_column
from decentra.data.readers import is_plain_text, read_raw_rows
from decentra.data.report import RowReport
from decentra.errors import ConfigError, DataError
from decentra.runtime.units import format_some

MAX_TOPICS = 10_000
MAX_LISTED_TOPICS = 10  # a peer's line lists at most this many


class Partition:
    """Deals rows at random, or by the *topic* that a column gives each.

    Args:
        num_peers: P.
        column: All rows of a topic go to one peer, and the peers get about equally many topics.
        dirichlet: Instead, each topic is spread over the peers in proportions that are drawn from
            a Dirichlet distribution with this concentration (arXiv 1905.12022, section 4).
        seed: Decides all draws.

    Raises:
        ConfigError: `dirichlet` is not positive, or lacks a column.
    """

    def __init__(
        self,
        num_peers: int,
        column: str | None = None,
        dirichlet: float | None = None,
        seed: int = 0,
    ) -> None:
        if dirichlet is not None and (column is None or not 0 < dirichlet < np.inf):
            raise ConfigError(
                "--dirichlet: expected a number above 0, such as 0.1, and --by COLUMN"
            )
        self.names = [f"peer-{number + 1}" for number in range(num_peers)]
        self._column = column
        self._dirichlet = dirichlet
        self._rng = np.random.default_rng(seed)
        self._turns: list[int] = []
        self._topics = {name: Counter[str]() for name in self.names}  # their rows so far
        self._proportions: dict[str, npt.NDArray[np.float64]] = {}  # [P] for each topic

    def peer_of(self, topic: str) -> str:
        """Returns the peer that gets the next row. Without a column, its topic does not matter."""
        num_peers = len(self.names)
        if self._column is None:
            return self.names[self._next_turn()]
        if topic not in self._proportions:
            if len(self._proportions) == MAX_TOPICS:
                raise DataError(f"--by {self._column}: expected at most {MAX_TOPICS:,} values")
            if self._dirichlet is None:
                self._proportions[topic] = np.eye(num_peers)[self._next_turn()]
            else:
                self._proportions[topic] = self._rng.dirichlet([self._dirichlet] * num_peers)
        name = self.names[self._rng.choice(num_peers, p=self._proportions[topic])]
        self._topics[name][topic] += 1
        return name

    def describe_topics(self) -> list[str]:
        """Returns a line for each peer that has topics, with its largest ones and their rows."""
        lines = []
        for name, topics in self._topics.items():
            by_size = [f"{topic!r:.40} ({num_rows})" for topic, num_rows in topics.most_common()]
            if by_size:
                lines.append(f"{name} gets the topics {format_some(by_size, MAX_LISTED_TOPICS)}")
        return lines

    def write(self, location: str | Path, folder: Path) -> dict[str, Path]:
        """Writes a file of JSON lines for each peer into a new folder.

        Returns:
            The files of the peers that have rows, by name.

        Raises:
            DataError: The location is not a table, or a row lacks the column.
        """
        path, split = split_location(location)
        if is_plain_text(path) or (path.is_dir() and not is_saved_dataset(path)):
            raise DataError(f"{path}: --split expects one table; give each peer its own --data")
        folder.mkdir()
        paths = {name: folder / f"{name}.jsonl" for name in self.names}
        num_rows = Counter[str]()
        with ExitStack() as stack:
            files = {name: stack.enter_context(paths[name].open("w")) for name in paths}
            for place, row in read_raw_rows(path, split, RowReport()):
                name = self.peer_of(self._topic_of(row, f"{path}, {place}"))
                print(json.dumps(row, default=str), file=files[name])
                num_rows[name] += 1
        return {name: file for name, file in paths.items() if num_rows[name]}

    def _next_turn(self) -> int:
        """Each peer has one turn before any has a second."""
        if not self._turns:
            self._turns = self._rng.permutation(len(self.names)).tolist()
        return self._turns.pop()

    def _topic_of(self, row: Any, origin: str) -> str:
        if self._column is None or not isinstance(row, dict):  # its peer reports a damaged row
            return ""
        column = find_column(row, self._column)
        if column is None:
            raise DataError(f"{origin}: has the columns {', '.join(row):.200}; --by expects one")
        return str(row[column])
