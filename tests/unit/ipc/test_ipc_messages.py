"""Messages between a trainer and its sidecar arrive as they were sent."""

import math
import socket

import pytest

from decentra.deltas.fragments.layout import build_layout
from decentra.deltas.fragments.unshared import StoredTensor, UnsharedTensors
from decentra.errors import ExitCode
from decentra.ids import FragmentId
from decentra.ipc import messages
from decentra.ipc.messages import ModelDescription
from decentra.ipc.shared_memory import create_memory
from decentra.ipc.sidecar import SidecarProcess

REPORT = messages.StepReport(
    num_steps=3,
    num_tokens=96,
    expert_tokens={0: 40},
    loss=1.5,
    held_out_loss=None,
    initial_held_out_loss=2.0,
)
MODEL = ModelDescription({"weight": (2, 3)}, frozen={"base": None}, samples={"base": "~3f80"})
UNSHARED = UnsharedTensors(("base",), (StoredTensor("base", "base", (2,), "0" * 64),), ("head",))
LAYOUT = build_layout([("table", (300_000, 4)), ("scale", ())])


@pytest.mark.parametrize(
    "message",
    [
        messages.TrainerHello(MODEL, REPORT),
        messages.FrozenCompared(needs_file=True),
        messages.RequestServed(7, REPORT),
        messages.TrainerFinished(waits_for_others=False),
    ],
)
def test_a_trainers_message_survives_the_round_trip(message: messages.TrainerMessage) -> None:
    assert messages.decode_trainer_message(messages.encode_line(message)) == message


@pytest.mark.parametrize(
    "message",
    [
        messages.RunLayout(LAYOUT.fragments, UNSHARED),
        messages.FrozenFetched("frozen.safetensors"),
        messages.TransferRequest(7, {FragmentId("dense/0"): "shift"}),
        messages.HoldSteps(),
        messages.SidecarEnded("two\nlines", ExitCode.REFUSED, {"state_dir": "/caf\udce9"}),
    ],
)
def test_a_sidecars_message_survives_the_round_trip(message: messages.SidecarMessage) -> None:
    assert messages.decode_sidecar_message(messages.encode_line(message)) == message


def test_a_diverged_loss_does_not_break_the_conversation() -> None:
    report = messages.StepReport(
        1, 1, {}, loss=math.inf, held_out_loss=None, initial_held_out_loss=None
    )
    assert messages.decode_trainer_message(messages.encode_line(report)) == report


def test_a_message_of_the_other_direction_is_refused() -> None:
    with pytest.raises(ValueError, match="got 'hold'"):
        messages.decode_trainer_message(messages.encode_line(messages.HoldSteps()))


def test_the_trainer_reassembles_messages_from_any_pieces() -> None:
    trainer_end, sidecar_end = socket.socketpair()
    memory_fd = create_memory()
    sidecar = SidecarProcess(trainer_end, memory_fd)
    sent = [messages.StepLimit(5), messages.StartTraining(seed=1), messages.ReleaseSteps()]
    data = b"".join(map(messages.encode_line, sent))
    with sidecar_end:
        sidecar_end.sendall(data[:4])
        assert sidecar.receive() is None
        sidecar_end.sendall(data[4:])
        assert [sidecar.receive() for _ in sent] == sent
    assert sidecar.receive() == messages.SidecarGone()

    sidecar.close()
    assert "was restarted" in str(sidecar.receive()), "a new Swarm has closed the old one's sidecar"
