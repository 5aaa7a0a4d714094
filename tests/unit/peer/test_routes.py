"""A peer's route follows from its connections to the current reducers, and `status` shows it."""

from dataclasses import replace

from decentra.averaging.client import RunStatus
from decentra.config.resolve import resolve
from decentra.ids import FragmentId, PeerId
from decentra.monitoring.page_data import organiser_details
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.peer.network.routes import classify_route
from decentra.peer.view import RunView
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.messages import Counters, PeerView, Plan, Role, Route, SwarmView
from tests.support.coordinating import ANNA, BEN, CLEO, HOST, manifest, started
from tests.support.rendering import rendered

GONE = PeerId("gone")


def peer_view(peer: PeerId, route: Route | None = None, num_reduced: int = 0) -> PeerView:
    role = Role.STORAGE if peer == HOST else Role.TRAINER
    counters = Counters(route=route, num_reduced_fragments=num_reduced)
    return PeerView(peer, peer, role, is_live=peer != GONE, counters=counters)


def view_with(*reducers: PeerId) -> RunView:
    rules = manifest()
    view = RunView(ANNA, SignedLog(resolve(rules), TrustChain(rules.run_id(), bytes(32))))
    view.update(Plan(tuple((FragmentId(f"{reducer}/0"), reducer) for reducer in reducers)))
    return view


def test_the_least_direct_way_to_a_reducer_counts() -> None:
    connections = {HOST: Route.RELAYED, BEN: Route.DIRECT, CLEO: Route.RELAYED}
    assert classify_route(view_with(BEN, GONE), connections) is Route.DIRECT
    assert classify_route(view_with(BEN, CLEO), connections) is Route.RELAYED
    assert classify_route(view_with(), connections) is Route.THROUGH_HOST
    assert classify_route(view_with(ANNA), connections) is Route.THROUGH_HOST
    assert classify_route(view_with(BEN), {}) is None
    assert classify_route(replace(view_with(BEN), is_host=True), connections) is None


def status_of(*peers: PeerView) -> RunReport:
    coordinator, _ = started(manifest())
    return build_status(
        RunStatus(coordinator.manifest, coordinator.state, SwarmView(peers, host=HOST))
    )


def test_the_terminal_and_the_page_say_who_carries_the_traffic() -> None:
    status = status_of(
        peer_view(HOST),
        peer_view(ANNA, Route.RELAYED, num_reduced=2),
        peer_view(BEN, Route.THROUGH_HOST),
        peer_view(GONE, Route.DIRECT),
    )
    traffic = "A relay carries traffic for 1 peer."
    for shown in (status, organiser_details(status)):
        routes = {peer["name"]: peer["route"] for peer in shown["peers"]}
        assert routes == {HOST: None, ANNA: "relayed", BEN: "through host", GONE: None}
        assert shown["traffic"] == traffic
    for text in (traffic, "relayed", "through host"):
        assert text in rendered(status)


def test_a_host_that_reduces_alone_is_named_though_all_routes_are_direct() -> None:
    host = peer_view(HOST, num_reduced=3)
    assert "only reducer" in status_of(host, peer_view(ANNA, Route.DIRECT))["traffic"]
    assert status_of(host, peer_view(ANNA, Route.DIRECT, num_reduced=1))["traffic"] == ""
