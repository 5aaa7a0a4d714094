"""The deltas of two peers, and what the outer step needs beside them."""

from torch import Tensor

from decentra.config import Manifest, parse_config
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.outer.inputs import WeightedDelta
from decentra.ids import PeerId
from tests.support.merging import unclipped_update
from tests.unit.deltas.compression.helpers import (
    fragment_of,
    vector,
)

ANNA = PeerId("anna")
BEN = PeerId("ben")
FRAGMENT = fragment_of({"embed.weight": (6, 4), "norm": (4,), "up.weight": (5, 4)})
NUM_ELEMENTS = FRAGMENT.num_elements
ANNA_N = vector(NUM_ELEMENTS, seed=1)
BEN_N = vector(NUM_ELEMENTS, seed=2)


def make_manifest(codec_name: str = "fp32", **outer: object) -> Manifest:
    settings = {"name": "test", "outer": outer, "codec": {"name": codec_name}}
    if str(outer.get("optimizer")).endswith(("_sum", "median")):
        settings |= {"mode": "sync", "stop": {"epochs": 1}}
    return parse_config(Manifest, settings, "test")


def as_decoded(values_N: Tensor) -> DecodedPacket:
    return DecodedPacket(len(values_N), segments=((0, values_N),))


def delta(values_N: Tensor, num_tokens: int = 1) -> WeightedDelta:
    return WeightedDelta(as_decoded(values_N), tokens=(num_tokens,))


def outer_step(deltas: dict[PeerId, WeightedDelta], **outer: object) -> Tensor:
    update = unclipped_update(FRAGMENT, make_manifest(**outer), deltas)
    return decode_packet(update.packet, FRAGMENT).dense()
