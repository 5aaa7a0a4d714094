"""The whole way of a model: a dense Qwen3 checkpoint and its tokenizer -> experts -> a swarm trains
it on text and on chats -> pulled -> another library reads and computes the same.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import transformers
from processes import ctrl_c, lab

from decentra.data.tokens import tensor_of
from decentra.models.folder import open_checkpoint
from decentra.tools.evaluate import model_of
from tests.unit.tiny import DENSE_CONFIG, save_model, tiny_model
from tests.unit.tokenizer import saved


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_dense_to_experts_to_swarm_to_transformers(tmp_path: Path) -> None:
    dense = save_model(tmp_path / "dense", tiny_model(DENSE_CONFIG | {"vocab_size": 384}))
    tokenizer = saved(dense / "tokenizer.json").read_bytes()
    (tmp_path / "rows.jsonl").write_text(
        "\n".join([json.dumps({"text": "area of a circle? 3.14 * r * r"})] * 200)
    )
    with lab(tmp_path) as world:
        (dense / "decentra.json").unlink()  # as it would come from anywhere
        assert world.run(
            "model",
            "upcycle",
            str(dense),
            str(tmp_path / "moe"),
            "--experts",
            "4",
            "--json",
        )[1]["is_exact"]
        settings = (
            "name=recipe",
            "data.seq_len=32",
            "data.bytes_per_domain=60000",
            "data.held_out_bytes=2048",
            "placement.experts_per_peer=4",
            "rounds.inner_steps=5",
            "rounds.heartbeat_s=1",
            "rounds.lease_s=4",
            "stop.rounds=4",
            "train.batch_size=4",
        )
        sets = [part for setting in settings for part in ("--set", setting)]
        code, _, err = world.run(
            "init", str(tmp_path / "run"), "--model", str(tmp_path / "moe"), *sets, "--json"
        )
        assert code == 0, err
        host = world.command(
            "host",
            "host",
            str(tmp_path / "run"),
            "--address",
            "127.0.0.1",
            "--listen",
            "127.0.0.1",
            "--bootstrap-port",
            "0",
            "--service-port",
            "0",
            "--json",
            "--log-json",
        ).start()
        invite = world.invite_of(host)
        data = ((), ("--data", str(tmp_path / "rows.jsonl")))
        peers = [
            world.peer(
                "join", invite, f"peer-{i}", "--threads", "1", "--min-peers", "2", *data[i]
            ).start()
            for i in range(2)
        ]
        assert [p.exit_code(150) for p in peers] == [0, 0], peers[0].tail()
        assert world.run("pull", invite, str(tmp_path / "pulled"), "--json")[0] == 0
        assert (tmp_path / "pulled" / "tokenizer.json").read_bytes() == tokenizer, (
            "the run's tokenizer came with it"
        )
        judged = world.run("model", "eval", str(tmp_path / "pulled"), "--json")[1]
        assert judged["nats_per_byte"] < 0.9 * judged["loss"], "a token is more than a byte"
        assert world.run(
            "generate", str(tmp_path / "pulled"), "def area", "--num-tokens", "8", "--json"
        )[1]["text"]
        assert world.run("model", "route", str(tmp_path / "pulled"), "def area(r):", "--json")[1][
            "pieces"
        ]
        assert ctrl_c(host)[0] == 0
        with (
            open_checkpoint(tmp_path / "moe") as before,
            open_checkpoint(tmp_path / "pulled") as after,
        ):
            name = "model.layers.0.mlp.experts.{}.gate_up_proj.weight"
            assert before(name.format(0)).equal(before(name.format(1))), (
                "upcycled experts begin as copies"
            )
            assert not after(name.format(0)).equal(after(name.format(1))), (
                "the swarm made them differ"
            )
            model = model_of(after.config, after)
        theirs = transformers.AutoModelForCausalLM.from_pretrained(
            tmp_path / "pulled", dtype=torch.float32
        )
        reads = transformers.AutoTokenizer.from_pretrained(tmp_path / "pulled")
        text = "<|im_start|>user\nGr\u00fc\u00dfe<|im_end|>\n"
        with open_checkpoint(tmp_path / "pulled") as after:
            assert (
                reads(text, add_special_tokens=False)["input_ids"]
                == tensor_of(after.tokenizer().encode(text.encode())).tolist()
            )
        tokens = torch.randint(0, 320, (2, 30))
        with torch.no_grad():
            torch.testing.assert_close(
                model(tokens).logits, theirs(tokens).logits, atol=1e-5, rtol=1e-5
            )
