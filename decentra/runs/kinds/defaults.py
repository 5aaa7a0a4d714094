"""Default settings that several kinds of run share, in the form `section.key=value`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from decentra.config import RunKind

ADAPTER_INNER_STEPS = 5
ALL_WEIGHTS_INNER_STEPS = 50
# Peers with different data get the sum of two peers' progress instead of the mean
# (docs/measurements.md).
OUTER_DEFAULTS = ("outer.rule=average", "outer.lr=2")
ALL_WEIGHTS_DEFAULTS = (
    *OUTER_DEFAULTS,
    "codec.name=int4",
    f"rounds.inner_steps={ALL_WEIGHTS_INNER_STEPS}",
)


def finetuning_settings(kind: RunKind, sft: Mapping[str, Any], hub: str | None) -> list[str]:
    """Returns the settings of a run that fine-tunes a pretrained model with TRL.

    Args:
        kind: One of the kinds that fine-tune.
        sft: The arguments of `trl.SFTConfig` for all peers.
        hub: `name@commit`, if peers download the base model from the Hub.
    """
    return [
        f"kind={kind}",
        "model.is_pretrained=true",
        f"sft={json.dumps(dict(sft))}",
        f"hub={json.dumps(hub)}",
    ]
