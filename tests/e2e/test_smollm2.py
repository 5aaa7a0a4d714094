"""A real pretrained model, SmolLM2-135M: it comes out as it went in, and tuning it with the
defaults does not make it worse.

``python -m pytest tests/e2e/test_smollm2.py --full-length`` also tunes it with two peers and
their own texts for three rounds: a quarter of an hour on two cores.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import transformers
from processes import Lab, ctrl_c, lab

from decentra.config import DataSpec
from decentra.data.domains import embedded_domain
from decentra.doctor.machine import free_memory_bytes
from decentra.hf.files import sha256_of
from decentra.tools.merge import merge
from decentra.tools.merge_methods import Recipe
from tests.smollm2 import Unavailable, smollm2

NEEDED_BYTES = 14 << 30


def tuned(world: Lab, model: Path) -> dict[str, tuple[float, float]]:
    """Text -> (loss of the model, loss after three rounds of two peers with a text each), nats
    per token of what nobody trained on.
    """
    texts = {
        "code": embedded_domain("code", DataSpec()),
        "prose": embedded_domain("prose", DataSpec()),
    }
    for name, text in texts.items():
        (world.root / f"{name}.txt").write_bytes(text.train)
        (world.root / f"{name}-held-out.txt").write_bytes(text.held_out[:16_384])
    code, _, err = world.run(
        "init", str(world.root / "run"), "--model", str(model), "--set", "stop.rounds=3", "--json"
    )
    assert code == 0, err
    host = world.command(
        "host",
        "host",
        str(world.root / "run"),
        "--address",
        "127.0.0.1",
        "--listen",
        "127.0.0.1",
        "--bootstrap-port",
        "0",
        "--service-port",
        "0",
        "--json",
    ).start()
    invite = world.invite_of(host)
    peers = [
        world.peer("join", invite, name, "--data", str(world.root / f"{name}.txt")).start()
        for name in texts
    ]
    assert [peer.exit_code(3000) for peer in peers] == [0, 0]
    assert world.run("pull", invite, str(world.root / "tuned"), "--json")[0] == 0
    assert ctrl_c(host)[0] == 0
    held_out = [
        part
        for name in texts
        for part in ("--text", f"{name}={world.root / f'{name}-held-out.txt'}")
    ]
    losses = []
    for folder in (model, world.root / "tuned"):
        code, found, err = world.run("model", "eval", str(folder), *held_out, "--json")
        assert code == 0, err
        losses.append(found["loss_per_domain"])
    before, after = losses
    return {name: (before[name], after[name]) for name in texts}


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The model as its makers publish it, and merged with itself."""
    root = tmp_path_factory.mktemp("smollm2")
    try:
        source = smollm2(root / "published")
    except Unavailable as reason:
        pytest.skip(str(reason))
    merge([source, source], root / "merged", Recipe(), None)
    return source, root / "merged"


@pytest.mark.trial
@pytest.mark.timeout(400)
def test_a_pretrained_model_comes_out_as_it_went_in(folders: tuple[Path, Path]) -> None:
    configs = [transformers.AutoConfig.from_pretrained(folder) for folder in folders]
    assert configs[0].to_diff_dict() == configs[1].to_diff_dict()
    hashes = [sha256_of(folder / "model.safetensors") for folder in folders]
    assert hashes[0] == hashes[1], "names, shapes, numbers and their format"
    chat = [{"role": "user", "content": "What is the capital of France?"}]
    prompts = [
        transformers.AutoTokenizer.from_pretrained(folder).apply_chat_template(chat, tokenize=False)
        for folder in folders
    ]
    assert prompts[0] == prompts[1]


@pytest.mark.long
@pytest.mark.trial
@pytest.mark.timeout(3600)
def test_two_peers_tune_it_with_the_defaults(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if free_memory_bytes() < NEEDED_BYTES:
        pytest.skip(
            f"{free_memory_bytes() >> 30} GiB of memory are free, a host and two peers of 135 M parameters need {NEEDED_BYTES >> 30}"
        )
    with lab(tmp_path) as world:
        losses = tuned(world, request.getfixturevalue("folders")[1])
        print(losses)
        for name, (before, after) in losses.items():
            assert after <= before, f"{name}: {before} -> {after}"
        world.assert_nothing_left()
