"""Two people whose names look alike are not taken for each other."""

import asyncio

import pytest

from decentra.averaging.admin_commands import AsyncCommandHandler
from decentra.config import StopSpec
from decentra.errors import Refused
from decentra.ids import PeerId
from decentra.models.ancestry.record import Ancestry, Version
from decentra.models.ancestry.withdrawal import plan_withdrawal
from decentra.modular.retraining import plan_retraining
from decentra.protocol import log
from tests.support.coordinating import admit, manifest, started


def test_a_peer_keeps_its_own_name_beside_an_invitee_that_looks_like_it():
    rules = manifest().model_copy(update={"mode": "sync", "stop": StopSpec(epochs=1, rounds=3)})
    coordinator, _ = started(rules)
    coordinator.command(log.Participant("Lan", "0" * 16), 0.0)
    admit(coordinator, PeerId("Ian"))
    assert coordinator.state.members["Ian"].name == "Ian-2"


def test_allow_does_not_exempt_a_look_alike():
    coordinator, _ = started(manifest(), "Lan", "Ian")

    async def submit(command):
        coordinator.command(command, 0.0)

    handler = AsyncCommandHandler(coordinator.state, submit, None, None)
    with pytest.raises(Refused, match="Ian-2, Lan"):
        asyncio.run(handler.execute("allow", "Ian"))
    asyncio.run(handler.execute("allow", "ian-2"))
    assert coordinator.state.allowed == {"Ian-2"}


def test_retraining_prints_no_invite_that_the_host_would_refuse(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ancestry = Ancestry((Version(origin="base", hub=f"owner/base@{'a' * 40}", is_complete=True),))
    for contributors in (("Lan", "ben"), ("Ian",)):
        version = Version(origin="run", name="v", contributors=contributors, is_complete=True)
        ancestry = ancestry.with_child(version)
    plan = plan_retraining(tmp_path / "v", plan_withdrawal(ancestry, ["ben"]))
    assert "decentra host v-retrained" in plan.commands
