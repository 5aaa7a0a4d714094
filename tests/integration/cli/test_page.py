"""The page that a host serves: over a real socket, and in a real browser where there is one."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import shutil
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

import pytest

from decentra.monitoring.page import page
from decentra.monitoring.progress import SHARED_NAME

CHROMIUM = (
    shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
)
PEER = {
    "peer": "12D3KooW",
    "name": "anna <b>",
    "role": "trainer",
    "is_live": True,
    "state": "training",
    "num_steps": 1204,
    "tokens_per_s": 812.0,
    "loss": 1.913,
    "sent_bytes": 12_400_000,
    "received_bytes": 500,
    "max_up": 625_000.0,
    "experts": [0],
    "position": 9,
    "addresses": ["/ip4/203.0.113.7/tcp/7420"],
}
RUN = {
    "name": "my-run",
    "headline": "1 peer trains. 96 merges done.",
    "clipping": "",
    "is_over": False,
    "peers": [PEER],
    "shares": [{"peer": "12D3KooW", "name": "anna <b>", "experts": [0], "is_live": True}],
    "experts_without_owner": [1],
    "tokens_per_expert": [5, 0],
    "num_rounds": 96,
    "held_out_loss": 1.5,
    "num_live": 1,
    "num_participating": 1,
    "num_tokens": 5,
    "round": {"reason": "peers train; the newest merge was 3 s ago"},
}
CURVES = {
    SHARED_NAME: [(1e9 + number, 2.5 - number / 1000) for number in range(0, 1000, 50)],
    "anna <b>": [
        (1e9 + number, 2.0 - number / 2000) for number in range(1000) if not 300 < number < 500
    ],
}


async def look() -> dict[str, Any]:
    return json.loads(json.dumps(RUN))  # type: ignore[no-any-return]


def get(where: str) -> tuple[int, dict[str, str], bytes]:
    """The status, headers and first 100 kB of an answer."""
    parts = urlsplit(where)
    connection = HTTPConnection(parts.hostname or "", parts.port, timeout=20)
    connection.request("GET", parts.path)
    answer = connection.getresponse()
    try:
        return (
            answer.status,
            {name.lower(): value for name, value in answer.getheaders()},
            answer.read1(100_000),
        )
    finally:
        connection.close()


def test_it_shows_the_run_to_those_who_have_its_address() -> None:
    async def story() -> None:
        mine = {"own_secret": "own", "invite": lambda: "decentra2_abc"}
        async with page(look, lambda: CURVES, "secret", "127.0.0.1", "127.0.0.1", **mine) as where:
            status, headers, body = await asyncio.to_thread(get, where)
            assert status == 200
            assert b"<title>decentra" in body
            assert "script-src 'self'" in headers["content-security-policy"]
            assert headers["referrer-policy"] == "no-referrer", "the address has a secret"
            told = json.loads(
                (await asyncio.to_thread(get, where + "events"))[2].removeprefix(b"data: ")
            )
            assert told.pop("shares").startswith("Owners of experts: anna <b> 0.")
            assert told.keys() == {"name", "headline", "reason", "is_over", "num_experts", "peers"}
            assert PEER.keys() - told["peers"][0] == {"peer", "position", "addresses"}, (
                "these are no business of those who look"
            )
            losses = json.loads((await asyncio.to_thread(get, where + "losses"))[2])
            curve = losses["curves"]["anna <b>"]
            assert len(curve) <= 300
            assert curve[-1] == [1e9 + 999, 1.5005], "the newest point stays"
            assert (
                b'decentra_peer_steps_total{run="my-run",peer="anna <b>",peer='
                in (await asyncio.to_thread(get, where + "metrics"))[2]
            )
            assert json.loads((await asyncio.to_thread(get, where + "invite"))[2]) == {
                "invite": "",
                "picture": "",
            }
            own = json.loads(
                (await asyncio.to_thread(get, where.replace("secret", "own") + "invite"))[2]
            )
            assert own["invite"] == "decentra2_abc"
            assert own["picture"].startswith("data:image/svg+xml")
            plotly = (await asyncio.to_thread(get, where + "plotly.js"))[1]
            assert plotly["content-encoding"] == "gzip"
            for wrong in (
                where[:-3] + "xx/",
                where[: where.rindex("/", 0, -1)] + "/",
                where + "..%2fpage.py",
                where + "nothing.js",
            ):
                assert (await asyncio.to_thread(get, wrong))[0] == 404, wrong

    asyncio.run(story())


def test_two_pages_on_one_machine() -> None:
    async def story() -> None:
        async with (
            page(look, dict, "secret", "127.0.0.1", "::1") as first,
            page(look, dict, "secret", "127.0.0.1", "::1") as second,
        ):
            assert urlsplit(first).port != urlsplit(second).port
            assert urlsplit(first).hostname == "::1"

    asyncio.run(story())


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium: apt install chromium")
def test_a_browser_draws_it() -> None:
    api = pytest.importorskip("playwright.async_api")

    async def story() -> None:
        async with (
            page(look, lambda: CURVES, "secret", "127.0.0.1", "127.0.0.1") as where,
            api.async_playwright() as playing,
        ):
            browser = await playing.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
            tab = await browser.new_page(viewport={"width": 360, "height": 700})
            said: list[str] = []
            tab.on("console", lambda message: said.append(message.text))
            await tab.goto(where)
            await tab.get_by_text("1 peer trains. 96 merges done.").wait_for(timeout=60_000)
            # names are text
            await tab.get_by_role("cell", name="anna <b>", exact=True).wait_for(timeout=60_000)
            await tab.locator("#loss .scatterlayer path").first.wait_for(
                state="attached", timeout=60_000
            )
            for changes, state in (
                ({"is_live": False}, "away"),
                ({"is_live": True, "state": "training"}, "training"),
            ):
                RUN["peers"][0].update(changes)  # type: ignore[index]
                await tab.get_by_role("cell", name=state, exact=True).wait_for(timeout=60_000)
            assert await tab.evaluate("document.documentElement.scrollWidth") <= 360, (
                "a phone shows it whole"
            )
            join = tab.get_by_role("heading", name="Join")
            await join.wait_for(timeout=60_000)
            RUN["is_over"] = True
            await join.wait_for(state="hidden", timeout=60_000)
            RUN["is_over"] = False
            assert said == []
            if where_to := os.environ.get("DECENTRA_SCREENSHOT"):
                await tab.screenshot(path=where_to, full_page=True)
            await browser.close()

    asyncio.run(story())


def test_the_file_is_packed_once() -> None:
    from decentra.monitoring.page import _plotly

    assert b"plotly.js" in gzip.decompress(_plotly())[:400]
    assert _plotly() is _plotly()
