"""The ancestry record as untrusted input, and which versions a withdrawal affects."""

import json
from typing import Any

import pytest

from decentra.errors import ConfigError, IntegrityError, VersionMismatch
from decentra.ids import compute_digest
from decentra.models.ancestry.record import (
    MAX_RECORD_BYTES,
    MAX_VERSIONS,
    Ancestry,
    Version,
    combine,
)
from decentra.models.ancestry.withdrawal import is_separable, plan_withdrawal
from decentra.modular.retraining import plan_retraining
from tests.support.digests import fake_digest

BASE = Ancestry((Version(origin="base", digest=fake_digest("base"), is_complete=True),))


def child(parents: Ancestry, name: str, *contributors: str, **fields: Any) -> Ancestry:
    usual = {"origin": "run", "is_complete": True, "digest": fake_digest(name)}
    return parents.with_child(Version(name=name, contributors=contributors, **usual | fields))


def statuses(ancestry: Ancestry, *names: str) -> list[str]:
    return [finding.status for finding in plan_withdrawal(ancestry, names).findings]


def test_every_descendant_is_affected() -> None:
    third = child(child(child(BASE, "v1", "ben"), "v2", "anna", "ben"), "v3", "ben", "carl")
    assert statuses(third, "Anna") == ["unaffected", "unaffected", "affected", "affected"]
    withdrawal = plan_withdrawal(third, ["anna"])
    assert (withdrawal.starts, withdrawal.remaining_peers) == ([1], ["ben", "carl"])
    assert plan_withdrawal(third, ["anna", "ben"]).starts == [0]


def test_a_merge_keeps_its_other_parents_and_lists_their_base_once() -> None:
    alone = {"origin": "train", "is_unattributed": True}
    parts = [child(BASE, name, name, **alone) for name in ("anna", "ben", "carl")]
    merged = child(combine(parts), "all", origin="merge")
    assert merged.newest.parents == (1, 2, 3)
    assert plan_withdrawal(merged, ["ben"]).starts == [1, 3]
    assert merged.for_version(2) == parts[1]
    assert is_separable(merged)
    assert not is_separable(child(parts[0], "dora", "dora", origin="train"))


@pytest.mark.parametrize(
    "first",
    [
        child(BASE, "v1", "ben", is_complete=False),
        child(BASE, "v1", "peer-0a1b2c"),
        child(BASE, "v1", "anna-2"),
        child(BASE, "v1", "v1", origin="train", is_unattributed=True),
    ],
)
def test_a_version_that_may_hide_the_peer_is_no_starting_point(first: Ancestry) -> None:
    third = child(child(first, "v2", "ben"), "v3", "anna")
    assert statuses(third, "anna") == ["unaffected", "unknown", "unknown", "affected"]
    assert plan_withdrawal(third, ["anna"]).starts == [0]


def test_resetting_experts_does_not_clear_a_version() -> None:
    assert statuses(child(BASE, "v1", "anna", "ben", reset=["anna"]), "anna")[1] == "affected"


def test_a_late_peer_leaves_the_earlier_rounds_of_its_run() -> None:
    first = child(BASE, "v1", "anna", "ben", joined_after={"ben": 80})
    assert plan_withdrawal(first, ["ben"]).last_round_before(1) == 80
    assert plan_withdrawal(first, ["ben", "anna"]).last_round_before(1) is None
    second = child(first, "v2", "ben", joined_after={"ben": 3})
    assert plan_withdrawal(second, ["ben"]).last_round_before(2) is None


def test_a_mistyped_name_is_an_error() -> None:
    with pytest.raises(ConfigError, match="Did you mean 'anna'"):
        plan_withdrawal(child(BASE, "v1", "anna"), ["anna", "ana"])


@pytest.mark.parametrize(
    "versions",
    [
        [],
        "text",
        [{"origin": "run", "parents": [0]}],
        [{"origin": "run", "parents": [-1]}],
        [{"origin": "run", "name": "\x1b[2J"}],
        [{"origin": "run", "name": "\ud800"}],
        [{"origin": "run", "contributors": ["--trusted"]}],
        [{"origin": "base", "hub": "/etc"}],
        [{"origin": "base", "digest": "../x"}],
        [{"origin": "base"}] * (MAX_VERSIONS + 1),
        [{"origin": "base", "later": "x" * MAX_RECORD_BYTES}],
    ],
    ids=lambda versions: f"{versions!a:.50}",
)
def test_a_malformed_record_is_refused(versions: Any) -> None:
    with pytest.raises(IntegrityError):
        Ancestry.parse(json.dumps({"format": 1, "versions": versions}).encode(), "the record")


def test_a_later_release_may_add_keys_or_change_the_format() -> None:
    record = json.loads(BASE.to_bytes())
    record["versions"][0]["later"] = 1
    assert Ancestry.parse(json.dumps(record).encode(), "the record") == BASE
    with pytest.raises(VersionMismatch):
        Ancestry.parse(json.dumps(record | {"format": 2}).encode(), "the record")


def test_no_record_is_written_that_could_not_be_read() -> None:
    with pytest.raises(ConfigError, match="ancestors"):
        Ancestry(BASE.versions * MAX_VERSIONS).check_capacity()


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("राम", "रीमा", "unaffected"),
        ("มา", "ม้า", "unaffected"),
        ("Lan", "Ian", "unknown"),
        ("José", "Jose", "unknown"),
        ("Anna Berg", "anna-berg", "affected"),
    ],
)
def test_different_names_are_never_one_person(first: str, second: str, expected: str) -> None:
    ancestry = child(child(BASE, "v1", first), "v2", second)
    withdrawal = plan_withdrawal(ancestry, [second])
    assert withdrawal.findings[1].status == expected
    assert withdrawal.remaining_peers == ([first] if expected == "unknown" else [])


def test_a_name_that_an_earlier_release_concealed_is_still_found() -> None:
    concealed = compute_digest(f"{fake_digest('v1')}:allce".encode())
    ancestry = child(BASE, "v1", private_contributors=(concealed,))
    assert statuses(ancestry, "Alice") == ["unaffected", "unknown"]


@pytest.mark.parametrize("contributors", [("anna", "mallory"), ("anna",)])
def test_retraining_invites_no_revoked_peer(tmp_path, monkeypatch, contributors) -> None:
    monkeypatch.chdir(tmp_path)
    base = Ancestry((BASE.newest.model_copy(update={"hub": f"owner/base@{'a' * 40}"}),))
    first = child(base, "v1", "anna", "ben", "mallory")
    second = child(first, "v2", *contributors, revoked=("mallory",))
    plan = plan_retraining(tmp_path / "v2", plan_withdrawal(second, ["ben"]))
    assert any(command.endswith("--invite anna") for command in plan.commands)
    assert not any("mallory" in command for command in plan.commands)
