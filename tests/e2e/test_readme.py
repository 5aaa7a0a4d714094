"""README's recipes, word for word: every line of its code blocks is run with real processes, on the
default ports, as somebody with only the README would.
"""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

import peft
import pytest
from cli_world import decentra
from processes import Command, Lab, ctrl_c, lab

from tests.unit.mixtures import mixture
from tests.unit.pretrained import pretrained

README = Path(__file__).parents[2] / "README.md"
INVITE = re.compile(r"decentra2_[\w-]+")
STAY = ("host", "join")  # commands that run until they are asked to leave


def recipe(title: str) -> list[list[str]]:
    """The command lines of one section's blocks."""
    section = README.read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    lines = "".join(re.findall(r"```bash\n(.*?)```", section, re.DOTALL)).splitlines()
    assert all(line.startswith("decentra ") for line in lines)
    return [shlex.split(line)[1:] for line in lines]


def follow(world: Lab, lines: list[list[str]]) -> None:
    """Run them in their order. Before what follows ``join`` a round is confirmed, after ``stop``
    everybody has left.
    """
    staying: dict[str, Command] = {}
    for args in lines:
        if args[0] in STAY:
            staying[args[0]] = started = world.command(
                f"{args[0]}-{len(world.commands)}", *args
            ).start()
            if args[0] == "host":
                invite = world.wait_for(
                    "an invite", lambda started=started: INVITE.search(started.out)
                )
                Path("INVITE").write_text(f"{invite.group()}\n")
            else:
                world.wait_for("a confirmed round", lambda: status(world)["num_tokens"], 120)
            continue
        said = decentra(*args)
        assert said.code == 0, f"decentra {shlex.join(args)}: {said.err}"
        if args[0] == "stop":
            assert staying["join"].exit_code(90) == 0
            assert not list((world.root / "state").rglob("blobs")), (
                "anchors and packets of a run that is over are removed"
            )
            world.wait_for(
                "everybody has left",
                lambda: not any(m["is_live"] for m in status(world)["peers"]),
            )
    if staying["join"].is_running:
        assert ctrl_c(staying["join"])[0] == 0
    assert ctrl_c(staying["host"])[0] == 0


def status(world: Lab) -> dict[str, Any]:
    return world.run("status", "INVITE", "--json")[1]


@pytest.mark.slow
@pytest.mark.timeout(420)
def test_the_recipes_of_the_readme(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    pretrained(Path("HuggingFaceTB/SmolLM2-135M-Instruct"))
    mixture(Path("ibm-granite/granite-3.1-1b-a400m-instruct"), "granitemoe")
    chat = {
        "messages": [
            {"role": "user", "content": "a dog?"},
            {"role": "assistant", "content": "lazy"},
        ]
    }
    Path("my-chats.jsonl").write_text(json.dumps(chat))
    Path("my-texts").mkdir()
    Path("my-texts/letters.txt").write_text("All work and no play makes a dull letter.\n" * 200)
    with lab(tmp_path) as world:
        follow(world, recipe("With friends"))
        follow(world, recipe("Fine-tune a model that exists"))
        follow(world, recipe("Share out the experts of a mixture"))
        world.assert_nothing_left()
    assert peft.AutoPeftModelForCausalLM.from_pretrained("tuned-model").active_adapter == "default"
    adapted = peft.AutoPeftModelForCausalLM.from_pretrained("moe-tuned")
    assert any(value.any() for name, value in adapted.named_parameters() if "lora_B" in name)
