"""Real peers share out the experts of a tiny pretrained mixture."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import peft
import pytest
import safetensors.torch
import torch
from cli_world import decentra
from processes import Command, Lab, ctrl_c, lab
from torch import Tensor
from transformers import AutoModelForCausalLM

from tests.unit.mixtures import NUM_EXPERTS, mixture

WHERE = "--address 127.0.0.1 --listen 127.0.0.1 --bootstrap-port 0 --service-port 0 --json"
OWN_SCRIPT = """
import sys

import decentra
from decentra.recipes.finetune import train

invite, data, target = sys.argv[1:]
train(invite, [data], [decentra.SwarmCallback(invite)], max_steps=7).save_model(target)
"""
TOKENS_BT = torch.arange(1, 25).view(2, 12)


def begun(world: Lab, family: str, options: str) -> str:
    """Makes and serves a run for two peers; returns its invite."""
    base = mixture(world.root / "base", family)
    run = str(world.root / "run")
    rules = f"--peers 2 --set rounds.every_s=0 --set rounds.inner_steps=3 {options}"
    said = decentra("init", run, "--model", str(base), *rules.split())
    assert "A peer trains 2 of 4 experts" in said.out, said.err
    chat = [{"role": "user", "content": "a dog?"}, {"role": "assistant", "content": "lazy"}]
    (world.root / "chats.jsonl").write_text(json.dumps({"messages": chat}))
    return world.invite_of(world.command("host", "host", run, *WHERE.split()).start())


def join(world: Lab, invite: str, name: str, options: str) -> Command:
    data = str(world.root / "chats.jsonl")
    arguments = ("join", invite, "--name", name, "--data", data, "--json", *options.split())
    return world.command(f"{name}-{len(world.commands)}", *arguments).start()


def result_of(peer: Command) -> dict[str, Any]:
    assert peer.exit_code(200) == 0, peer.tail()
    return peer.last_json()


def logits(model: Any) -> Tensor:
    with torch.no_grad():
        return model(TOKENS_BT, use_cache=False).logits


def adapters_by_expert(folder: Path) -> Tensor:
    """Returns all values of each expert's B matrices, [E, N]."""
    tensors = safetensors.torch.load_file(folder / "adapter_model.safetensors")
    assert all("experts" in name for name in tensors)
    b = [tensor for name, tensor in sorted(tensors.items()) if "lora_B" in name]
    return torch.cat([tensor.view(-1, NUM_EXPERTS) for tensor in b]).T


def tensors_in(folder: Path) -> dict[str, Tensor]:
    return safetensors.torch.load_file(folder / "model.safetensors")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_peers_train_their_own_experts_and_one_can_be_taken_out(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        invite = begun(world, "qwen3_moe", "")
        anna = result_of(join(world, invite, "anna", "--max-steps 7 --bits 4"))
        assert anna["experts"] == [0, 1]
        assert decentra("pull", invite, str(tmp_path / "early")).code == 0

        script = tmp_path / "own.py"
        script.write_text(OWN_SCRIPT)
        arguments = (invite, str(tmp_path / "chats.jsonl"), str(tmp_path / "saved"))
        own = world.script(script, "own", *arguments).start()
        assert own.exit_code(200) == 0, own.tail()

        status = world.status(invite)
        assert sorted(share["experts"] for share in status["shares"]) == [[0, 1], [2, 3]]
        assert decentra("pull", invite, str(tmp_path / "all")).code == 0
        assert decentra("pull", invite, str(tmp_path / "merged"), "--merge").code == 0
        said = decentra("pull", invite, str(tmp_path / "without"), "--without", "anna")
        assert "no exact unlearning" in said.out
        decentra("pull", invite, str(tmp_path / "no"), "--without", "bob").refused(2, "anna")
        assert ctrl_c(world.commands[0])[0] == 0
        world.assert_nothing_left()

    early, both, without = (
        adapters_by_expert(tmp_path / name) for name in ("early", "all", "without")
    )
    assert early.any(dim=1).tolist() == [True, True, False, False]
    assert both.any(dim=1).all()
    assert torch.equal(both[:2], early[:2]), "the second peer left anna's experts alone"
    assert not without[:2].any()
    assert torch.equal(without[2:], both[2:])
    assert torch.equal(adapters_by_expert(tmp_path / "saved"), both)

    adapted = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "all")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(logits(merged), logits(adapted))
    assert tensors_in(tmp_path / "merged").keys() == tensors_in(tmp_path / "base").keys()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_shared", [False, pytest.param(True, marks=pytest.mark.trial)])
def test_peers_train_the_whole_weights_of_their_experts(is_shared: bool, tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        invite = begun(world, "mixtral", "--full --shared" if is_shared else "--full")
        options = "--max-steps 8 --min-peers 2 --num-experts 1 --bits 8"
        peers = [join(world, invite, name, options) for name in ("anna", "ben")]
        anna, ben = map(result_of, peers)
        pulled = decentra("pull", invite, str(tmp_path / "all"), "--json").json
        assert decentra("pull", invite, str(tmp_path / "without"), "--without", "anna").code == 0
        assert ctrl_c(world.commands[0])[0] == 0
        world.assert_nothing_left()
    assert anna["weights"] == ben["weights"] == pulled["weights"]

    def changed(folder: str) -> set[str]:
        """Returns the numbers of the experts that differ from the base, and "shared"."""
        base = tensors_in(tmp_path / "base")
        tensors = tensors_in(tmp_path / folder)
        assert tensors.keys() == base.keys()
        names = [name for name in base if not torch.equal(base[name], tensors[name])]
        return {name.split(".")[5] if ".experts." in name else "shared" for name in names}

    shared = {"shared"} if is_shared else set()
    assert changed("all") == {"0", "1"} | shared
    assert changed("without") == {str(*ben["experts"])} | shared
    assert logits(AutoModelForCausalLM.from_pretrained(tmp_path / "all")).isfinite().all()
