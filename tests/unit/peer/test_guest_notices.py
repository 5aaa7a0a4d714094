"""A guest is told that no member trains only if that is so."""

from decentra.peer.guest_notices import GUEST, MIN_ALONE_S, NO_MEMBER, GuestNotices
from tests.support.guest_runs import GuestRun, id_of


def test_members_that_are_not_listed_yet_are_not_reported_as_absent() -> None:
    run = GuestRun("anna", "ben")
    run.join("cleo")
    notices = GuestNotices(id_of("cleo"))
    assert notices.update(run.state, 0.0, has_member=False) == GUEST
    assert notices.update(run.state, 0.1, has_member=False) == ""
    assert notices.update(run.state, 0.2, has_member=True) == ""
    assert notices.update(run.state, 60.0, has_member=False) == ""
    assert notices.update(run.state, 60.0 + MIN_ALONE_S, has_member=False) == NO_MEMBER
