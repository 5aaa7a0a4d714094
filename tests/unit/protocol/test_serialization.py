"""Canonical JSON: equal values give equal bytes, bytes give back the value, and nothing else is
taken.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.errors import RejectedPayload
from decentra.ids import Digest, FragmentId
from decentra.protocol import log
from decentra.protocol.messages import Plan, Role
from decentra.protocol.serialization import classes_by_tag, from_bytes, pack, to_bytes, unpack


@dataclass(frozen=True, slots=True)
class Sample:
    name: str
    count: int
    share: float
    raw: bytes
    role: Role
    pairs: tuple[tuple[str, int], ...] = ()
    maybe: float | None = None
    inner: log.Revocation | None = None
    flag: bool = False


st.register_type_strategy(float, st.floats(allow_nan=False, allow_infinity=False))
texts = st.text(st.characters(exclude_categories=["C", "Z"]), max_size=20)
samples = st.builds(
    Sample,
    texts,
    st.integers(-(1 << 70), 1 << 70),
    st.floats(allow_nan=False, allow_infinity=False),
    st.binary(max_size=20),
    st.sampled_from(Role),
    st.lists(st.tuples(texts, st.integers()), max_size=3).map(tuple),
    st.none() | st.floats(allow_nan=False, allow_infinity=False),
    st.none() | st.builds(log.Revocation, texts, texts),
    st.booleans(),
)
json_values = st.recursive(  # a larger integer in a field of floats is read as the nearest float
    st.none()
    | st.booleans()
    | st.integers(-(1 << 53), 1 << 53)
    | st.floats(allow_nan=False)
    | texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(texts, inner, max_size=4),
    max_leaves=12,
)


@given(samples)
def test_round_trip(sample: Sample) -> None:
    data = to_bytes(sample)
    assert from_bytes(Sample, data) == sample
    assert to_bytes(from_bytes(Sample, data)) == data


def test_text_from_others_cannot_repaint_a_terminal() -> None:
    assert (
        from_bytes(log.Revocation, to_bytes(log.Revocation("a", "\x1b[2Jgone\u202e"))).reason
        == " [2Jgone "
    )


@given(st.binary(max_size=200) | json_values.map(lambda v: json.dumps(v).encode()))
def test_foreign_bytes_are_a_value_or_refused(data: bytes) -> None:
    for cls in (Sample, log.Commit, Plan):
        try:
            value = from_bytes(cls, data)
        except RejectedPayload as error:
            assert error.reason in ("malformed", "size")  # noqa: PT017
        else:
            assert isinstance(value, cls)


@given(samples, st.data())
def test_a_changed_field_is_noticed(sample: Sample, data: st.DataObject) -> None:
    raw = json.loads(to_bytes(sample))
    key = data.draw(st.sampled_from(sorted(raw)))
    raw[key] = data.draw(json_values)
    try:
        value = from_bytes(Sample, json.dumps(raw).encode())
    except RejectedPayload as error:
        assert error.reason == "malformed"  # noqa: PT017
        return
    assert json.loads(to_bytes(value))[key] == raw[key]


@pytest.mark.parametrize(
    ("change", "what"),
    [
        ({"count": "1"}, "count"),
        ({"count": True}, "count"),
        ({"count": 1.0}, "count"),
        ({"flag": 1}, "flag"),
        ({"raw": "zz"}, "raw: .*hex"),
        ({"raw": None}, "raw"),
        ({"role": "king"}, "king"),
        ({"pairs": [["a"]]}, "pairs"),
        ({"pairs": {}}, "pairs"),
        ({"inner": {"subject": "f"}}, "inner.reason"),
        ({"extra": 1}, "extra"),
        ({"name": None}, "name"),
    ],
)
def test_strictness(change: dict[str, object], what: str) -> None:
    raw = json.loads(to_bytes(Sample("a", 1, 0.5, b"\1", Role.STORAGE)))
    with pytest.raises(RejectedPayload, match=what):
        from_bytes(Sample, json.dumps({**raw, **change}).encode())


@pytest.mark.parametrize("number", ["NaN", "Infinity", "-Infinity", "1e999"])
def test_numbers_that_are_none_are_refused(number: str) -> None:
    line = to_bytes(Sample("a", 1, 0.5, b"", Role.STORAGE)).replace(
        b'"share":0.5', f'"share":{number}'.encode()
    )
    with pytest.raises(RejectedPayload):
        from_bytes(Sample, line)


def test_a_huge_integer_is_no_crash() -> None:
    line = to_bytes(Sample("a", 1, 0.5, b"", Role.STORAGE))
    for text in (
        line.replace(b'"share":0.5', b'"share":' + b"9" * 400),
        line.replace(b'"count":1', b'"count":' + b"9" * 5000),
    ):
        with pytest.raises(RejectedPayload):
            from_bytes(Sample, text)


def test_limits() -> None:
    with pytest.raises(RejectedPayload, match="at most 10"):
        from_bytes(Sample, b"{" + b" " * 10 + b"}", max_bytes=10)
    with pytest.raises(RejectedPayload):
        from_bytes(Sample, b"[" * 100_000)


def test_defaults_may_be_absent_and_fields_are_in_order() -> None:
    entry = log.Rollback(((FragmentId("dense/0"), Digest("x")),), "because")
    assert from_bytes(log.Rollback, b'{"reason":"because","weights":[["dense/0","x"]]}') == entry
    whole = b'{"weights":[["dense/0","x"]],"reason":"because","keeps_progress":false}'
    assert to_bytes(entry) == whole
    assert unpack(pack(entry), classes_by_tag(log.Rollback, log.Ended)) == entry
    with pytest.raises(RejectedPayload, match="expected one of ended"):
        unpack(pack(entry), classes_by_tag(log.Ended))
