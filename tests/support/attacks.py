"""What a hostile trainer sends instead of its delta. Shapes: N elements of a fragment."""

from dataclasses import dataclass

import torch
from torch import Tensor

from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.inputs import WeightedDelta


@dataclass(frozen=True)
class Attack:
    """A change to an honest delta.

    Attributes:
        direction: "own", "reversed", "random", or "gains", which spends the whole length on
            shrinking the gains of the normalisation layers.
        scale: Its length as a multiple of the honest delta's.
        token_factor: The tokens that it claims, as a multiple of those that it trained.
    """

    direction: str = "own"
    scale: float = 1.0
    token_factor: int = 1

    def forge(self, fragment: Fragment, honest: WeightedDelta) -> WeightedDelta:
        """Returns the hostile delta, as its reducer decodes it."""
        honest_N = honest.delta.dense()
        forged_N = self._direction(fragment, honest_N)
        forged_N *= self.scale * honest_N.norm() / forged_N.norm().clamp_min(1e-30)
        codec = "int8" if self.direction == "random" else honest.delta.codec
        decoded = decode_packet(encode_packet(fragment, forged_N, codec), fragment)
        tokens = tuple(self.token_factor * num_tokens for num_tokens in honest.tokens)
        return WeightedDelta(decoded, tokens)

    def _direction(self, fragment: Fragment, honest_N: Tensor) -> Tensor:
        if self.direction == "own":
            return honest_N.clone()
        if self.direction == "random":
            return torch.randn_like(honest_N)
        gains_N = torch.zeros_like(honest_N)
        for slot, values in slot_views(gains_N, fragment):
            if len(slot.shape) == 1:
                values.fill_(-1.0)
        if self.direction == "gains" and gains_N.any():
            return gains_N
        return -honest_N


ATTACKS = {
    "scaled, false tokens": Attack("own", scale=100, token_factor=1000),
    "reversed": Attack("reversed"),
    "reversed, scaled, false tokens": Attack("reversed", scale=100, token_factor=1000),
    "random, scaled, false tokens": Attack("random", scale=100, token_factor=1000),
    "gains, scaled, false tokens": Attack("gains", scale=100, token_factor=1000),
}
