"""Many deltas to one update: what a reducer does in a round. Other members add the update to their
weights and need not repeat its arithmetic.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from decentra.config import Manifest
from decentra.delta.codec import COARSE, CODECS
from decentra.delta.codec.block import BLOCK_ELEMENTS
from decentra.delta.decoded import Decoded
from decentra.delta.merge import merge, stretch
from decentra.delta.packet import decode_packet, encode_packet
from decentra.ids import STATISTICS, TRUNK, PeerId
from decentra.modular.layout import Fragment

# N elements of a fragment, n of a part of it

EXACT = "fp32"  # for running statistics: a variance that rounding makes negative spoils the model
DENSE = "int4"  # for the last updates of a run with coarse ones: they leave little out


@dataclass(frozen=True)
class Weighted:
    """One member's delta, with the tokens it was trained on: in all, or for each expert of the
    fragment. ``is_reminder``: see ``Progress.encode``.

    ``scale``: of its weight beside those of others, which is by tokens.
    """

    delta: Decoded
    tokens: tuple[int, ...]
    is_reminder: bool = False
    scale: float = 1.0


@dataclass(frozen=True)
class Update:
    """``left``: what a coarse codec left out, as a packet; the next update starts with it."""

    packet: bytes
    tokens: tuple[int, ...]
    left: bytes = b""


def make_update(
    fragment: Fragment,
    manifest: Manifest,
    sent: dict[PeerId, Weighted],
    *,
    share: float = 1.0,
    left: bytes = b"",
) -> Update:
    """The outer step along the merged deltas, encoded. A delta is what its sender trained: live
    minus committed weights.

    ``share``: where trainers take turns, the share whose turn it is. An outer learning rate of 1
    gives the mean of the deltas, a higher one approaches their sum, and no delta is applied more
    than once.
    """
    outer, peers = manifest.outer_of(fragment.id), sorted(sent)
    tokens = tuple(map(sum, zip(*(sent[p].tokens for p in peers), strict=True)))
    update_N = torch.zeros(fragment.num_elements)
    is_plain = manifest.recipe != "pretrain" or any(one.is_reminder for one in sent.values())
    parts = {
        p: sent[p].delta.cut(fragment.spans) if len(tokens) > 1 else [sent[p].delta] for p in peers
    }
    for index, (part, (start, length)) in enumerate(
        zip(fragment.parts, fragment.spans, strict=True)
    ):
        if total := sum(sent[p].scale * sent[p].tokens[index] for p in peers):
            weights = {p: sent[p].scale * sent[p].tokens[index] / total for p in peers}
            merged_n, hostile = (
                update_N[start : start + length],
                outer.hostile if outer.merge == "robust" else None,
            )
            merge(merged_n, {p: parts[p][index] for p in peers}, weights, hostile=hostile)
            if outer.rule == "orthogonal" and not is_plain:
                stretch(
                    part, merged_n, num_members=1 / sum(weight**2 for weight in weights.values())
                )
            if (factor := share * outer.lr / max(1.0, outer.lr * max(weights.values()))) != 1:
                merged_n.mul_(factor)
    codec = _codec(fragment, manifest, [sent[p].delta.codec for p in peers])
    if left:
        decode_packet(left, fragment).add_to(update_N, 1.0)
    packet = encode_packet(fragment, update_N, codec)
    if codec not in COARSE:
        return Update(packet, tokens)
    decode_packet(packet, fragment).add_to(update_N, -1.0)
    return Update(packet, tokens, encode_packet(fragment, update_N, DENSE))


def _codec(fragment: Fragment, manifest: Manifest, sent: list[str]) -> str:
    """The codec of an update: the manifest's, or else the smallest among the deltas'. Once half of
    the deltas are last ones, it is dense.
    """
    if fragment.module == STATISTICS:
        return EXACT
    codec: str = manifest.codec.merged or min(
        sent, key=lambda name: CODECS[name].max_size(((0, 1 << 20),))
    )
    is_last = manifest.codec_name in COARSE and 2 * sum(name not in COARSE for name in sent) >= len(
        sent
    )
    return DENSE if codec in COARSE and is_last else codec


def codec_of_deltas(fragment: Fragment, manifest: Manifest, *, is_last: bool = False) -> str:
    """For a member's deltas. ``is_last``: none follows, so it leaves nothing out."""
    if fragment.module == STATISTICS:
        return EXACT
    name = manifest.codec_name
    # int2 has no zero: in blocks that begin inside a row it would move embeddings of tokens that no
    # text had
    is_odd = (
        name == "int2"
        and fragment.module == TRUNK
        and any(len(s.shape) > 1 and s.shape[-1] % BLOCK_ELEMENTS for s in fragment.slots)
    )
    return DENSE if is_odd or (is_last and name in COARSE) else name
