"""The host's web page, over a real socket, and in a real browser if one is installed."""

import ast
import asyncio
import functools
import json
import os
import shlex
import shutil
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, closing
from dataclasses import dataclass, replace
from http.client import HTTPConnection, HTTPMessage
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from decentra.config import OuterSpec, PeerConfig, RunKind, StopSpec
from decentra.errors import ConfigError
from decentra.host.interfaces import local_address
from decentra.host.stage_plan import StageRequest, plan_stage
from decentra.monitoring.page import serve_page
from decentra.monitoring.page_joining import HubModel, Offer, parse_install_url
from decentra.protocol import log
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.messages import DataSize
from decentra.runtime.transport.reachability import Scope, get_scope
from tests.support.guest_runs import PUBLIC_RUN, GuestRun

CHROMIUM = (
    shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
)
BROWSER_TIMEOUT_MS = 30_000
PHONE = {"width": 360, "height": 700}
LAPTOP = {"width": 1280, "height": 720}
PERSONAL_INVITE = "decentra2_" + "p" * 400
PUBLIC_INVITE = "decentra2_" + "lcQgnseRRxPIDCP7xl9A" * 20
INSTALL_URL = "https://example.org/it's/$(id)/decentra-0.4.0-py3-none-any.whl"
ODD_NAME = "Zo\u00eb O'Neil $(id) `id`; &"
MARKUP_NAME = "&lt;i&gt; [x](y) __anna__"
LONG_NAME = "W" * 60
DESCRIPTION = "A small model of <b>our town</b>, trained by everyone who has a GPU to spare."
CURVES = {
    "held_out_loss": {
        "anna": [(step, 1.5 + 4 / (1 + step / 6)) for step in (*range(0, 41, 2), *range(52, 80))],
        "ben": [(1, 4.9)],
    },
    "loss": {
        "anna": [(step / 12.5, 2.0 - step / 2000) for step in range(1000)],
        "ben": [(0, 2.1), (80, 1.6)],
    },
    "reward": {"anna": [(0, 0.0)]},
}


def town(num_past_guests: int = 30) -> GuestRun:
    """Returns a run with a rollback and a second stage, whose peers are honest and otherwise."""
    run = GuestRun("anna", "ben", rules=PUBLIC_RUN.model_copy(update={"description": DESCRIPTION}))
    run.offer = Offer(PUBLIC_INVITE, INSTALL_URL)
    past = {f"guest {number}": 900 * (number + 1) for number in range(num_past_guests)}
    past["Zo\u00eb"] = 1000
    for name in past:
        run.join(name, connects=False)
    present = {"anna": 90_000, "ben": 70_000, MARKUP_NAME: 60_000, LONG_NAME: 30_000}
    for name in (MARKUP_NAME, LONG_NAME, "mallory", "sloppy"):
        run.join(name)
    run.report("sloppy", state="visit my shop")
    run.close_round(past | present | {"mallory": 10**9})
    run.revoke("mallory")
    while run.state.num_rounds < 80:
        run.close_round(present | {"sloppy": 0}, clipped=("ben",))
        if run.state.num_rounds == 50:
            run.roll_back(40)
        if run.state.num_rounds == 65:
            stage = plan_stage(
                run.coordinator.manifest.inner, run.state, StageRequest(learning_rate=5e-4), 1e-3
            )
            run.command(log.Staged(stage.encode(), b"signature"))
    run.report("anna", loss=1.913, stats=TrainingStats(logged=(("reward", 0.125),)))
    return run


shared_town = functools.cache(town)


@dataclass(frozen=True)
class HttpResponse:
    status: int
    headers: HTTPMessage
    body: bytes


def serve(
    run: GuestRun | None = None, public_host: str = "127.0.0.1"
) -> AbstractAsyncContextManager[str]:
    source = (run or shared_town()).page_source(CURVES, PERSONAL_INVITE)
    return serve_page(source, "secret", "organiser", "127.0.0.1", public_host)


def fetch(path: str, run: GuestRun | None = None) -> HttpResponse:
    """Starts a page, and requests one path from it."""

    def request(port: int | None) -> HttpResponse:
        with closing(HTTPConnection("127.0.0.1", port, timeout=20)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return HttpResponse(response.status, response.headers, response.read())

    async def scenario() -> HttpResponse:
        async with serve(run) as url:
            assert urlsplit(url).path == "/secret/"
            return await asyncio.to_thread(request, urlsplit(url).port)

    return asyncio.run(scenario())


def test_the_page_has_security_headers() -> None:
    response = fetch("/secret/")
    assert response.status == 200
    assert b"<title>decentra" in response.body
    assert "script-src 'self'" in response.headers["content-security-policy"]
    assert response.headers["referrer-policy"] == "no-referrer", "the URL holds a secret"


@pytest.mark.parametrize("path", ["run", "leaderboard", "curves", "details", "invite"])
def test_the_public_json_accuses_nobody_and_has_no_secret(path: str) -> None:
    text = fetch(f"/secret/{path}").body.decode()
    accusations = ("mallory", "sloppy", "clipped", "disagrees", "revoked", "probation")
    for word in (*accusations, "my shop", "12D3KooW", PERSONAL_INVITE):
        assert word not in text


def test_the_organiser_sees_what_the_public_does_not() -> None:
    details = json.loads(fetch("/organiser/details").body)
    standings = {peer["name"]: peer["standing"] for peer in details["peers"]}
    assert (standings["mallory"], standings["sloppy"]) == ("revoked", "guest: disagrees")
    assert "clipped: ben" in details["warning"]
    assert "12D3KooW" not in json.dumps(details)


def test_the_summary_does_not_grow_with_past_guests() -> None:
    crowded = town(num_past_guests=1000)
    summary = fetch("/secret/run", crowded).body
    assert json.loads(summary)["num_contributors"] == 1005
    assert len(summary) < 1.1 * len(fetch("/secret/run").body)


def test_curves_are_downsampled_and_keep_their_ends() -> None:
    curves = json.loads(fetch("/secret/curves").body)
    curve = curves["loss"]["anna"]
    assert len(curve) <= 300
    assert [curve[0], curve[-1]] == [[0, 2.0], [79.92, pytest.approx(1.5005)]]
    (shared,) = curves["held_out_loss"].values()
    assert shared[:2] == [[0, 5.5], [1, 4.9]]


def test_prometheus_can_scrape_the_page() -> None:
    sample = b'decentra_peer_steps_total{peer="anna",peer_id='
    assert sample in fetch("/organiser/metrics").body
    assert fetch("/secret/metrics").status == 404
    without_guests = GuestRun()
    without_guests.join("anna")
    assert sample in fetch("/secret/metrics", without_guests).body


def test_only_the_organiser_sees_the_invite() -> None:
    assert json.loads(fetch("/secret/invite").body) == {"invite": "", "picture": ""}
    for_organiser = json.loads(fetch("/organiser/invite").body)
    assert for_organiser["invite"] == PERSONAL_INVITE
    assert for_organiser["picture"].startswith("data:image/svg+xml")


def test_the_invite_does_not_leave_the_machine() -> None:
    address = local_address()
    if get_scope(address) is Scope.MACHINE:
        pytest.skip("this machine has no address but loopback")

    def request(port: int | None) -> bytes:
        connection = HTTPConnection("127.0.0.1", port, timeout=20, source_address=(address, 0))
        with closing(connection):
            connection.request("GET", "/organiser/invite")
            return connection.getresponse().read()

    async def scenario() -> bytes:
        async with serve() as url:
            return await asyncio.to_thread(request, urlsplit(url).port)

    assert json.loads(asyncio.run(scenario()))["invite"] == ""


@pytest.mark.parametrize("path", ["/secrxx/", "/", "/secret/..%2fpage.py", "/secret/nothing.js"])
def test_a_wrong_secret_or_path_is_not_found(path: str) -> None:
    assert fetch(path).status == 404


def test_two_pages_on_one_machine_take_different_ports() -> None:
    async def scenario() -> None:
        async with serve(public_host="::1") as first, serve(public_host="::1") as second:
            assert urlsplit(first).port != urlsplit(second).port
            assert urlsplit(first).hostname == "::1"

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "url",
    [
        "http://example.org/decentra.whl",
        "git+https://example.org/decentra",
        "https://anna:hunter2@example.org/decentra.whl",
        "https://example.org/decentra.whl?key=hunter2",
        "https://example.org/decentra.whl?",
        "https://example.org/a.whl --index-url https://example.com/",
        "https://example.org/a.whl\nid",
        "https://example.org/decentra#egg=other",
        "https://ex\u0430mple.org/decentra.whl",
        "https://example.org:port/decentra.whl",
        "https://[/decentra.whl",
        "https://example.org/",
        "",
    ],
)
def test_only_a_plain_https_url_is_a_source(url: str) -> None:
    with pytest.raises(ConfigError, match="--install-from") as error:
        parse_install_url(url)
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    ("url", "prefix"),
    [(f"https://example.org/d.tar.gz#sha256={'0' * 64}", ""), ("https://example.org/d@v1", "git+")],
)
def test_pip_is_told_whether_the_source_is_a_repository(url: str, prefix: str) -> None:
    run = GuestRun()
    run.offer = Offer(install_url=parse_install_url(url))
    installation = json.loads(fetch("/secret/run", run).body)["join"]["install"]
    assert shlex.split(installation["command"])[-1] == prefix + url


def browse(
    run: GuestRun,
    secret: str,
    viewport: dict[str, int],
    check: Callable[[Any], Awaitable[None]],
    *,
    expected_problem: str | None = None,
) -> None:
    """Opens the page in Chromium. With DECENTRA_SCREENSHOTS=FOLDER, it saves a picture there."""
    if CHROMIUM is None:
        pytest.skip("needs Chromium: apt install chromium")
    playwright_api = pytest.importorskip("playwright.async_api")

    async def scenario() -> None:
        async with serve(run) as url, playwright_api.async_playwright() as playwright:
            chromium = playwright.chromium
            browser = await chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
            tab = await browser.new_page(viewport=viewport, permissions=["clipboard-read"])
            tab.set_default_timeout(BROWSER_TIMEOUT_MS)
            problems: list[object] = []
            tab.on("console", lambda message: problems.append(message.text))
            tab.on("pageerror", lambda error: problems.append(error))
            await tab.goto(url.replace("/secret/", f"/{secret}/"))
            await tab.get_by_role("img", name="Held-out loss").wait_for()
            assert await tab.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
            if folder := os.environ.get("DECENTRA_SCREENSHOTS"):
                path = Path(folder, f"{secret}-{viewport['width']}.png")
                await tab.screenshot(path=path, full_page=True)
            await check(tab)
            assert [
                text
                for text in map(str, problems)
                if not (expected_problem and text.startswith(expected_problem))
            ] == []
            await browser.close()

    asyncio.run(scenario())


async def copy(tab: Any, button: str) -> str:
    await tab.locator(button).click()
    return await tab.evaluate("navigator.clipboard.readText()")


@pytest.mark.slow
@pytest.mark.parametrize("viewport", [PHONE, LAPTOP], ids=["phone", "laptop"])
def test_a_volunteer_learns_about_the_run_and_finds_their_name(viewport: dict[str, int]) -> None:
    async def check(tab: Any) -> None:
        text = await tab.locator("body").inner_text()
        for expected in (DESCRIPTION, "110M parameters", "https://example.org/", "GiB or more"):
            assert expected in text
        assert "For the organiser" not in text
        assert await tab.locator("#main-chart .mark text").all_text_contents() == [
            "stage 2",
            "rolled back",
        ]
        for expected in ("The organiser chose this source", "per hour", "no longer listed"):
            assert expected in text
        installation = shlex.split(await copy(tab, "#copy-install"))
        assert installation[0] == "python3.15"
        assert installation[-3:] == ["pip", "install", INSTALL_URL]
        await tab.get_by_label("Your name").fill(ODD_NAME)
        command = shlex.split(await copy(tab, "#copy"))
        assert command == ["decentra", "join", PUBLIC_INVITE, "--name", ODD_NAME]
        assert (await tab.locator("#copy").bounding_box())["height"] >= 44

        rows = tab.locator("#leaderboard tr")
        assert await rows.count() == 11
        assert MARKUP_NAME in await rows.nth(3).inner_text()
        assert "4,800,000" in await rows.nth(3).inner_text()
        await tab.get_by_role("searchbox").fill("GUEST 0")
        await tab.get_by_role("row", name="35 guest 0 900").wait_for()
        assert await rows.count() == 2
        await tab.get_by_role("searchbox").fill("zoe")
        await tab.get_by_role("cell", name="Zo\u00eb").wait_for()
        await tab.get_by_text("More curves").click()
        for title in ("Training loss", "reward"):
            await tab.get_by_role("img", name=title).locator("circle").first.wait_for()
        assert await tab.evaluate("document.documentElement.scrollWidth") <= viewport["width"]

    browse(shared_town(), "secret", viewport, check)


@pytest.mark.slow
def test_the_organisers_page_fits_a_laptop_and_follows_the_run() -> None:
    run = town()

    async def check(tab: Any) -> None:
        await tab.get_by_role("alert").get_by_text("clipped: ben").wait_for()
        await tab.get_by_role("cell", name="guest: disagrees").wait_for()
        await tab.get_by_role("cell", name="0.125", exact=True).wait_for()
        widths = "tables => tables.map(table => table.scrollWidth - table.clientWidth)"
        assert not any(await tab.locator(".scroll, #peers th").evaluate_all(widths))

        run.command(log.AdmissionChanged(is_closed=True))
        await tab.get_by_text("closed to new volunteers").wait_for()
        assert await tab.locator("#steps").is_hidden()
        run.command(log.Ended("enough"))
        run.offer = replace(run.offer, hub_model=HubModel("https://example.org/a/b", is_final=True))
        await tab.get_by_role("heading", name="Get the model").wait_for()
        await tab.get_by_role("link", name="https://example.org/a/b").wait_for()

    browse(run, "organiser", LAPTOP, check)


@pytest.mark.slow
def test_the_page_and_join_accept_the_same_names() -> None:
    joined_emoji = "\U0001f469\u200d\U0001f52c"
    refused = ["a/b", ".a", "-a", "a\u00a0b", joined_emoji, "a" * 65, "\U0001f600" * 51]
    for name in refused:
        with pytest.raises(ValueError, match="name"):
            PeerConfig(name=name)

    async def check(tab: Any) -> None:
        installation = await copy(tab, "#copy-install")
        for name in ["", "YOUR_NAME", "your name", *refused]:
            await tab.get_by_label("Your name").fill(name)
            assert await copy(tab, "#copy") == installation
            assert await tab.locator("#problem").is_visible()
        for name in ["a" * 64, "\U0001f600" * 50, "\u674e ~", "=ls"]:
            await tab.get_by_label("Your name").fill(name)
            assert shlex.split(await copy(tab, "#copy"))[-1] == PeerConfig(name=name).name

    browse(shared_town(), "secret", LAPTOP, check)


@pytest.mark.slow
def test_an_offline_page_claims_nothing_about_the_present() -> None:
    async def check(tab: Any) -> None:
        assert "online now" in await tab.locator("body").inner_text()
        await tab.route("**/run", lambda route: route.fulfill(body="a proxy's error page"))
        await tab.get_by_text("The host is not responding").wait_for()
        text = await tab.locator("body").inner_text()
        for claim in ("online", " left", "are training", "tokens/s"):
            assert claim not in text

    browse(shared_town(), "organiser", LAPTOP, check, expected_problem="SyntaxError")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["recipe", "custom"])
def test_the_page_of_a_sync_run_follows_it_from_waiting_to_its_result(kind: str) -> None:
    settings = {"dataset": None, "mode": "sync", "outer": OuterSpec(), "organiser": "olga@lab"}
    settings["stop"] = StopSpec(rounds=2, epochs=1, peers=3)
    if kind == "custom":
        settings |= {"kind": RunKind.CUSTOM, "sft": None}
    else:
        settings["kind"] = RunKind.RECIPE
    run = GuestRun("anna", rules=PUBLIC_RUN.model_copy(update=settings))
    run.write(log.Participant("anna", data_size=DataSize(100, 10)))

    async def check(tab: Any) -> None:
        text = await tab.locator("body").inner_text()
        for expected in ("2 more peers", "(olga@lab) for an invite", "no source", "whole run"):
            assert expected in text
        assert await tab.get_by_label("Your name").is_hidden(), "a personal invite has a name"

        run.offer = Offer(PUBLIC_INVITE)
        await tab.get_by_label("Your name").fill(ODD_NAME)
        if kind == "custom":
            (block,) = ast.parse(await copy(tab, "#copy") + " ...").body
            assert block.items[0].context_expr.keywords[0].value.value == ODD_NAME
        else:
            await tab.get_by_label("your data").fill("my notes/it's.csv")
            assert shlex.split(await copy(tab, "#copy"))[-2:] == ["--data", "my notes/it's.csv"]

        run.write(log.Started())
        run.write(log.Score("anna", 0, 2.0))
        run.close_round({"anna": 5})
        run.write(log.Score("anna", 1, 1.5))
        run.write(log.Ended("enough", log.Result(1, "it is the last")))
        await tab.get_by_role("row", name="anna 2.000 1.500").wait_for()
        assert await copy(tab, "#copy") == f"decentra pull {PUBLIC_INVITE} my-model"

    browse(run, "secret", PHONE, check)
