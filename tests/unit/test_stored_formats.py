"""A log, a manifest, packets and folders as 0.2.0 wrote them. All later versions must read them.

Tags and the names of fields are the format on disk and on the wire, so a rename changes it. A new
format gets examples of its own beside these.

The folders `run` and `peer` are from three rounds of two real peers on a linear layer. They lack
private keys and credentials, so they can be read and not continued.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import get_args

import pytest
from safetensors.torch import load_file

from decentra.config import manifest_from_bytes
from decentra.config.prompt_format import PromptFormat
from decentra.deltas.compression.codec import CODECS
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import build_layout
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.ids import FragmentId, PeerId, digest_of
from decentra.protocol import log
from decentra.protocol.messages import DataSize, ResumePoint, Role, Term
from decentra.protocol.shards import DealtShard
from decentra.storage.fragment_store import digest_of_weights
from tests.digests import fake_digest
from tests.e2e.in_process import decentra
from tests.e2e.plain_loop import weights_digest

STORED = Path(__file__).parent / "stored"
DENSE = FragmentId("dense/0")
ANNA = PeerId("anna")
FRAGMENT = build_layout([("up.weight", (8, 128)), ("norm.weight", (8,))])[DENSE]
STORED_CODECS = ("int8", "int4", "int2", "topk256")
# Both training loops ended with these weights.
TRAINED_DIGEST = "2f59830bc8529cc8614a4229464922b903098704386ce385c47ea76fe2e1938f"

LIMIT = Magnitude(0.01, 0.02)
RIGHTS = log.Rights("invite", is_personal=True)
UPDATE = log.Update(
    DENSE, fake_digest("u1"), 5, fake_digest("w1"), (0,), (9,), reducer=ANNA, limit=LIMIT
)
STATE = log.FragmentState(
    DENSE, fake_digest("w0"), entry=5, num_updates=1, tokens=(9,), limit=LIMIT
)
ENTRIES: list[log.Entry] = [
    log.Snapshot(
        Term(1, "ab", 2, "term"),
        b"certificate",
        PeerId("host"),
        (STATE,),
        members=(log.Member(ANNA, Role.TRAINER, "anna", RIGHTS, (0, 1)),),
        merged_deltas=((ANNA, log.MergedDelta("process", 1), (0,)),),
        invite_uses=(("invite", 1),),
    ),
    log.Advertised(("example.org:7000",)),
    log.Admitted(ANNA, Role.TRAINER, "anna", RIGHTS),
    log.InviteClosed("invite"),
    log.Placed(ANNA, (0, 1)),
    log.Declared(ANNA, PromptFormat("chat")),
    log.Dealt((DealtShard(0, ANNA, 7), DealtShard(1, ANNA))),
    log.Commit((log.CommittedDelta(ANNA, "process", 1, 9),), (UPDATE,)),
    log.Started(),
    log.Participant("anna", "invite", DataSize(60, 45)),
    log.Rollback(((DENSE, fake_digest("w0")),), "back"),
    log.Revocation(ANNA, "it lied"),
    log.Stopping("enough"),
    log.Ended("enough"),
    log.Resumed(ResumePoint(1, 9, 1e9)),
]


def log_lines() -> list[bytes]:
    chain = log.HashChain()
    return [chain.append(entry) for entry in ENTRIES]


def test_the_stored_log_is_read_and_written_byte_for_byte() -> None:
    lines = (STORED / "log.txt").read_bytes().splitlines()
    chain = log.HashChain()
    assert [chain.accept(line).entry for line in lines] == ENTRIES
    assert log_lines() == lines
    assert {type(entry) for entry in ENTRIES} == set(get_args(log.Entry))


def test_the_stored_manifest_keeps_its_bytes_and_so_its_run_id() -> None:
    stored = (STORED / "manifest.json").read_bytes()
    assert manifest_from_bytes(stored).to_bytes() == stored


def test_a_manifest_from_before_a_setting_existed_keeps_its_run_id() -> None:
    fields = json.loads((STORED / "manifest.json").read_bytes())
    del fields["outer"]["max_weight"]
    written = json.dumps(fields).encode()
    manifest = manifest_from_bytes(written)
    assert manifest.run_id() == digest_of(written)
    assert manifest.model_copy(update={"name": "another"}).run_id() != manifest.run_id()


@pytest.mark.parametrize("codec", STORED_CODECS)
def test_a_stored_packet_decodes_to_the_same_bits(codec: str) -> None:
    stored = json.loads((STORED / "packets.json").read_text())[codec]
    decoded = decode_packet(bytes.fromhex(stored["packet"]), FRAGMENT)
    assert decoded.codec == CODECS[codec].name
    assert digest_of_weights(decoded.dense()) == stored["digest"]


@pytest.mark.parametrize("name", ["run", "peer"])
def test_a_stored_folder_gives_the_model_that_was_trained(name: str, tmp_path: Path) -> None:
    folder = shutil.copytree(STORED / name, tmp_path / name)
    result = decentra("pull", str(folder), str(tmp_path / "model"))
    assert result.code == 0, result.err
    assert weights_digest(load_file(tmp_path / "model" / "model.safetensors")) == TRAINED_DIGEST
