"""The organiser closes, reopens, promotes and revokes at a real service."""

import asyncio

import pytest

from decentra.errors import Refused
from decentra.protocol.auth.credentials import get_token
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.messages import Role
from decentra.runs.run_dir import MANIFEST_FILE
from tests.support.hosting import hosted, new_run, run_scenario


def run_with(folder, *, mode="invited", **changes):
    run = new_run(folder)
    manifest = run.manifest()
    admission = manifest.admission.model_copy(update={"mode": mode})
    outer = manifest.outer.model_copy(update={"judges_guests": "format" not in changes})
    changed = manifest.model_copy(update={"admission": admission, "outer": outer, **changes})
    (run.root / MANIFEST_FILE).write_bytes(changed.to_bytes())
    return run


@pytest.mark.parametrize("mode", ["invited", "open"])
def test_closed_admission_keeps_out_only_new_guests(tmp_path, mode):
    run = run_with(tmp_path, mode=mode)
    ada_key = Keypair.generate()

    async def scenario():
        async with hosted(run) as host:
            public = host.invite()
            if mode == "open":
                public = run.make_invite(None, bootstrap=(), services=())
            await host.admit(public, "ada", key=ada_key)
            await host.admit(public, "mallory")
            assert "--close" in await host.order("revoke", "mallory")
            await host.order("admission", "close")

        async with hosted(run) as host:  # a restart does not reopen it
            with pytest.raises(Refused, match="closed this run to new peers"):
                await host.admit(public, "mallory")
            with pytest.raises(Refused, match="closed this run to new peers"):
                await host.admit(public, "mallory", Role.STORAGE)
            await host.admit(public, "ada", key=ada_key)
            await host.admit(host.invite(uses=1, name="anna"), "anna")
            await host.admit(public, "reader", Role.OBSERVER)
            assert "--close" not in await host.order("revoke", "ada")

            await host.order("admission", "open")
            await host.admit(public, "bo")
            names = {member.name for member in host.state.members.values()}
            assert names == {"host", "ada", "mallory", "anna", "bo"}

    run_scenario(scenario())


def test_a_promoted_guest_is_a_member_and_its_removal_spares_its_invite(tmp_path):
    async def scenario():
        async with hosted(run_with(tmp_path)) as host:
            shared = host.invite()
            await host.admit(host.invite(uses=1, name="anna"), "anna")
            ada, bo = await asyncio.gather(host.admit(shared, "ada"), host.admit(shared, "bo"))
            assert "is now a member" in await host.order("promote", "ada")
            assert host.state.guests_among(host.state.members).keys() == {bo.key.peer_id}
            assert "already a member" in await host.order("promote", "ada")

            await host.order("revoke", "ada")
            assert host.state.revoked == {ada.key.peer_id}
            for name, reason in (("ada", "revoked"), ("host", "trainers"), ("nobody", "no peer")):
                with pytest.raises(Refused, match=reason):
                    await host.order("promote", name)
            answer = await host.order("close", get_token(shared).id)
            assert answer.endswith("stay: bo")

    run_scenario(scenario())


def test_a_run_of_an_earlier_format_names_what_it_can_do_instead(tmp_path):
    async def scenario():
        async with hosted(run_with(tmp_path, format=14)) as host:
            await host.admit(host.invite(), "ada")
            number = host.state.number
            with pytest.raises(Refused, match=r"format 14.*decentra invite RUN_DIR --close"):
                await host.order("admission", "close")
            with pytest.raises(Refused, match=r"format 14.*decentra invite RUN_DIR NAME"):
                await host.order("promote", "ada")
            assert host.state.number == number

    run_scenario(scenario())
