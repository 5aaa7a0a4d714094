"""A log, a manifest, packets and folders of format 13, which are never regenerated.

Entries of types that later formats have added are appended to the log.

Tags and the names of fields are the format on disk and on the wire, so a rename changes it.

The folders `run` and `peer` are from three rounds of a real peer on a linear layer. Their private
keys were made for this example, and protect nothing. `tests/compatibility` has whole runs of each
released format.
"""

import json
import shutil
from pathlib import Path
from typing import get_args

import pytest
import torch
from safetensors.torch import load_file

from decentra import SidecarOptions, Swarm
from decentra.config import manifest_from_bytes
from decentra.config.prompt_format import PromptFormat
from decentra.deltas.compression.codec import CODECS
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import build_layout
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.errors import ExitCode
from decentra.ids import FragmentId, PeerId, compute_digest
from decentra.protocol import log
from decentra.protocol.log_encoding import HashChain
from decentra.protocol.messages import DataSize, ResumePoint, Role, Term
from decentra.protocol.shards import DealtShard
from decentra.runs.run_dir import RunDir
from decentra.storage.fragment_store import hash_weights
from tests.support.digests import fake_digest
from tests.support.in_process import decentra
from tests.support.plain_loop import weights_digest
from tests.support.processes import LocalCluster

STORED = Path(__file__).parent / "stored"
DENSE = FragmentId("dense/0")
ANNA = PeerId("anna")
FRAGMENT = build_layout([("up.weight", (8, 128)), ("norm.weight", (8,))])[DENSE]
STORED_CODECS = ("int8", "int4", "int2", "topk256")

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
    log.Allowed("anna"),
    log.Score("anna", 1, 1.5, 3.25),
    log.Rollback(((DENSE, fake_digest("w0")),), "back"),
    log.Revocation(ANNA, "it lied"),
    log.Stopping("enough"),
    log.Ended("enough", log.Result(1, "it is best")),
    log.Resumed(ResumePoint(1, 9)),
    log.Staged(b"plan", b"signature", ResumePoint(1, 9)),
    log.MembersInvited(),
    log.Promoted("anna"),
    log.AdmissionChanged(is_closed=True),
]


def log_lines() -> list[bytes]:
    chain = HashChain()
    return [chain.append(entry) for entry in ENTRIES]


def test_the_stored_log_is_read_and_written_byte_for_byte() -> None:
    lines = (STORED / "log.txt").read_bytes().splitlines()
    chain = HashChain()
    assert [chain.accept(line).entry for line in lines] == ENTRIES
    assert log_lines() == lines
    assert {type(entry) for entry in ENTRIES} == set(get_args(log.Entry))


def test_the_stored_manifest_keeps_its_bytes_and_so_its_run_id() -> None:
    stored = (STORED / "run" / "manifest.json").read_bytes()
    assert manifest_from_bytes(stored).to_bytes() == stored


def test_a_manifest_from_before_a_setting_existed_keeps_its_run_id() -> None:
    fields = json.loads((STORED / "run" / "manifest.json").read_bytes())
    del fields["outer"]["max_weight"]
    written = json.dumps(fields).encode()
    manifest = manifest_from_bytes(written)
    assert manifest.run_id() == compute_digest(written)
    assert manifest.model_copy(update={"name": "another"}).run_id() != manifest.run_id()


@pytest.mark.parametrize("codec", STORED_CODECS)
def test_a_stored_packet_decodes_to_the_same_bits(codec: str) -> None:
    stored = json.loads((STORED / "packets.json").read_text())[codec]
    decoded = decode_packet(bytes.fromhex(stored["packet"]), FRAGMENT)
    assert decoded.codec == CODECS[codec].name
    assert hash_weights(decoded.dense()) == stored["digest"]


@pytest.mark.parametrize("name", ["run", "peer"])
def test_a_stored_folder_gives_the_model_that_was_trained(name: str, tmp_path: Path) -> None:
    folder = shutil.copytree(STORED / name, tmp_path / name)
    result = decentra("pull", str(folder), str(tmp_path / "model"))
    assert result.code == 0, result.err
    pulled = load_file(tmp_path / "model" / "model.safetensors")
    assert weights_digest(pulled) == (STORED / "trained.txt").read_text()


@pytest.mark.parametrize(("command", "name"), [("host", "run"), ("pull", "run"), ("pull", "peer")])
def test_a_folder_of_another_format_is_refused(command: str, name: str, tmp_path: Path) -> None:
    folder = shutil.copytree(STORED / name, tmp_path / name)
    manifest = folder / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"format": 4}))
    target = [tmp_path / "model"] if command == "pull" else []
    decentra(command, folder, *target).refused(ExitCode.VERSION, "commit 908892d4")


def test_a_state_file_of_another_format_is_refused(tmp_path: Path) -> None:
    folder = shutil.copytree(STORED / "peer", tmp_path / "peer")
    (folder / "state").write_bytes(b"decentra state 1\nanything")
    decentra("pull", folder, tmp_path / "model").refused(ExitCode.VERSION, "has format 1")


@pytest.mark.parametrize("content", [b"", b"decentra state 2\n{"])
def test_a_damaged_state_file_is_named(tmp_path: Path, content: bytes) -> None:
    folder = shutil.copytree(STORED / "peer", tmp_path / "peer")
    (folder / "state").write_bytes(content)
    decentra("pull", folder, tmp_path / "model").refused(ExitCode.INTEGRITY, "is corrupt")


@pytest.mark.slow
def test_the_stored_run_and_its_peer_can_be_resumed(tmp_path: Path) -> None:
    for name in ("run", "peer"):
        shutil.copytree(STORED / name, tmp_path / name)
    assert decentra("resume", tmp_path / "run").code == 0
    first_weights, last_weights = train_example(tmp_path)
    assert first_weights == (STORED / "trained.txt").read_text() != last_weights

    pulled = decentra("pull", tmp_path / "run", tmp_path / "model", "--json")
    assert pulled.json["coverage"] == {ANNA: 1.0}
    assert weights_digest(load_file(tmp_path / "model" / "model.safetensors")) == last_weights


def train_example(root: Path) -> tuple[str, str]:
    """Hosts `run` for one budget, and returns the digests of its peer's first and last weights."""
    model = torch.nn.Linear(16, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with LocalCluster(root) as cluster:
        host = cluster.host(RunDir(root / "run")).start()
        sidecar = SidecarOptions(dir=root / "peer", through_host=True)
        with Swarm(cluster.invite_of(host), model, optimizer, name=ANNA, sidecar=sidecar) as swarm:
            first_weights = weights_digest(model.state_dict())
            cluster.wait_for("the run's files", lambda: len(list(root.glob("peer/files/*"))) == 2)
            for x_BD in swarm.batches(list(torch.randn(12, 4, 16))):
                model(x_BD).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        host.interrupt()
    return first_weights, weights_digest(model.state_dict())
