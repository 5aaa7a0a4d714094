"""A peer's route follows from its connections to the current reducers, and `status` shows it."""

from __future__ import annotations

from dataclasses import replace

from decentra.config import Manifest
from decentra.ids import FragmentId, PeerId
from decentra.monitoring.page import public_status
from decentra.monitoring.snapshot import RunSnapshot, build_snapshot
from decentra.peer.routes import route_of
from decentra.peer.view import RunView
from decentra.protocol.log import RunSummary
from decentra.protocol.messages import Assignment, Counters, PeerView, Plan, Role, Route, SwarmView
from tests.unit.monitoring.test_status import rendered

HOST = PeerId("host")
ANNA = PeerId("anna")
BEN = PeerId("ben")
GONE = PeerId("gone")


def peer_view(peer: PeerId, route: Route | None = None, num_reduced: int = 0) -> PeerView:
    role = Role.STORAGE if peer == HOST else Role.TRAINER
    counters = Counters(route=route, num_reduced_fragments=num_reduced)
    return PeerView(peer, peer, role, is_live=peer != GONE, counters=counters)


def view_with(*reducers: PeerId) -> RunView:
    view = RunView(ANNA)
    view.update(SwarmView(tuple(map(peer_view, (HOST, ANNA, BEN, GONE))), host=HOST))
    assignments = [Assignment(FragmentId(f"{reducer}/0"), reducer) for reducer in reducers]
    view.update(Plan(assignments=tuple(assignments)))
    return view


def test_the_least_direct_way_to_a_present_reducer_counts() -> None:
    to_host = {HOST: Route.DIRECT}
    assert route_of(view_with(HOST, GONE), to_host) is Route.DIRECT
    assert route_of(view_with(HOST, BEN), to_host) is Route.THROUGH_HOST
    assert route_of(view_with(HOST, BEN), to_host | {BEN: Route.RELAYED}) is Route.RELAYED
    assert route_of(view_with(HOST), to_host | {BEN: Route.RELAYED}) is Route.DIRECT
    assert route_of(view_with(ANNA), {}) is Route.THROUGH_HOST
    assert route_of(replace(view_with(BEN), me=HOST), {}) is None
    assert route_of(RunView(ANNA), {}) is None


def status_of(*peers: PeerView) -> RunSnapshot:
    return build_snapshot(Manifest(name="run"), SwarmView(peers, host=HOST), RunSummary(0, 0, ()))


def test_the_terminal_and_the_page_say_who_carries_the_traffic() -> None:
    status = status_of(
        peer_view(HOST),
        peer_view(ANNA, Route.RELAYED, num_reduced=2),
        peer_view(BEN, Route.THROUGH_HOST),
        peer_view(GONE, Route.DIRECT),
    )
    traffic = "The host passes on deltas and updates for 1 peer. A relay carries traffic of 1 peer."
    for shown in (status, public_status(status)):
        routes = {peer["name"]: peer["route"] for peer in shown["peers"]}
        assert routes == {HOST: None, ANNA: "relayed", BEN: "through host", GONE: None}
        assert shown["traffic"] == traffic
    for text in (traffic, "relayed", "through host"):
        assert text in rendered(status)


def test_a_host_that_reduces_alone_is_named_though_all_routes_are_direct() -> None:
    host = peer_view(HOST, num_reduced=3)
    assert "only reducer" in status_of(host, peer_view(ANNA, Route.DIRECT))["traffic"]
    assert status_of(host, peer_view(ANNA, Route.DIRECT, num_reduced=1))["traffic"] == ""
