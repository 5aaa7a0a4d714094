"""How long a merge waits: peers that send deltas after their own time, again and again."""

from __future__ import annotations

from dataclasses import dataclass, field

from hypothesis import given
from hypothesis import strategies as st

from decentra.protocol.stragglers import MARGIN_S, StragglerPolicy

MOST_S = 60.0


@dataclass
class Merges:
    """After a first one with all peers. ``due``: when the next delta of each comes. Late ones
    count in the next merge, and their senders go on then.
    """

    gather: StragglerPolicy[str] = field(default_factory=lambda: StragglerPolicy(MOST_S))
    due: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        assert self.next(a=1, b=1, c=1, d=1) == (1, "abcd")

    def next(self, **delays_s: float) -> tuple[float, str]:
        """How long a merge takes, and the peers in it. ``delays_s``: from a peer's last merge
        to its next delta.
        """
        gather, began, came = self.gather, self.gather.began, dict[str, float]()
        for peer, delay_s in delays_s.items():
            self.due.setdefault(peer, began + delay_s)
        while True:
            missing = {peer: at for peer, at in self.due.items() if peer not in came}
            now = max(
                began, min([*missing.values(), *([gather.until(delays_s, came)] if came else [])])
            )
            for peer in [peer for peer, at in missing.items() if at <= now]:
                came[peer] = now
                gather.add(peer, now)
            if gather.is_enough(delays_s, came, now):
                gather.close(delays_s, came, now)
                for peer in came:
                    del self.due[peer]
                return round(now - began, 6), "".join(sorted(came))
            assert missing, "all are there"


def test_a_peer_that_becomes_slow_delays_the_others_once() -> None:
    merges = Merges()
    assert merges.next(a=10, b=10, c=10, d=1000) == (20, "abc"), "twice as long as the others took"
    assert {merges.next(a=10, b=10, c=10, d=1000) for _ in range(200)} == {
        (10, "abc"),
        (10, "abcd"),
    }


def test_a_peer_that_is_a_little_late_is_waited_for_again_after_two_times() -> None:
    merges = Merges()
    assert merges.next(a=10, b=10, c=10, d=25) == (20, "abc")
    assert merges.next(a=10, b=10, c=10, d=25) == (10, "abcd"), "the delta that was late"
    late = [merges.next(a=10, b=10, c=10, d=10.003) for _ in range(6)]
    assert late == [
        (10, "abc"),
        (10, "abcd"),
        (10, "abc"),
        (10, "abcd"),
        (10.003, "abcd"),
        (10.003, "abcd"),
    ]


def test_one_early_delta_does_not_make_an_equal_peer_seem_slow() -> None:
    """After one delay two equal peers merged alone in turns, for dozens of merges."""
    merges = Merges()
    for _ in range(5):  # their usual time becomes known
        merges.next(a=1, b=1)
    assert merges.next(a=0.01, b=1) == (1, "ab")


def test_parts_of_a_second_are_no_delay() -> None:
    assert Merges().next(a=0.01, b=0.01, c=0.01, d=0.01 + MARGIN_S) == (0.01 + MARGIN_S, "abcd")


@given(
    st.lists(
        st.fixed_dictionaries({peer: st.floats(0.01, 200) for peer in "abcd"}),
        min_size=1,
        max_size=12,
    )
)
def test_no_peer_is_waited_for_longer_than_most_s(history: list[dict[str, float]]) -> None:
    merges = Merges()
    for delays_s in history:
        began = merges.gather.began
        first_s = min(
            merges.due.get(peer, began + delay_s) - began for peer, delay_s in delays_s.items()
        )
        took_s, _ = merges.next(**delays_s)
        assert took_s <= max(MOST_S, first_s) + 1e-5


@given(
    st.lists(
        st.tuples(
            st.sets(st.sampled_from("abcd"), min_size=1),
            st.sets(st.sampled_from("abcd")),
            st.floats(0, 100),
        ),
        max_size=12,
    )
)
def test_with_all_wanted_there_it_is_enough(
    history: list[tuple[set[str], set[str], float]],
) -> None:
    gather, now = StragglerPolicy[str](MOST_S), 0.0
    for wanted, came, later_s in history:
        assert gather.is_enough(wanted, dict.fromkeys(wanted, now), now)
        now += later_s
        for peer in came:
            gather.add(peer, now)
        gather.close(wanted, dict.fromkeys(came, now), now)
