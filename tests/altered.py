"""``decentra`` with a changed model, for tests and benchmarks: ``python -m tests.altered pad_s=0.1
join INVITE``.

pad_s=SECONDS      every training step takes this much longer, so that many members fit on one machine
nan_steps=A-B      the logits of these training steps are NaN
climbs=1           gradients point the wrong way
"""

from __future__ import annotations

import sys
import time
from itertools import takewhile

import torch

from decentra.cli.main import main
from decentra.model.decoder import Decoder
from decentra.model.output import ForwardOutput

PLAIN = ("-m", "decentra.cli.main")


def altered(**changes: object) -> tuple[str, ...]:
    """Arguments of Python that start decentra with these changes; without any, as it is."""
    return (
        ("-m", "tests.altered", *(f"{name}={value}" for name, value in changes.items()))
        if changes
        else PLAIN
    )


def alter(*, pad_s: str = "0", nan_steps: str = "", climbs: str = "") -> None:
    """Change the decoder of this process."""
    first, last = map(int, nan_steps.split("-")) if nan_steps else (0, 0)
    plain_forward, num_steps = Decoder.forward, 0

    def forward(self: Decoder, tokens_BT: torch.Tensor) -> ForwardOutput:
        nonlocal num_steps
        output = plain_forward(self, tokens_BT)
        if not torch.is_grad_enabled():
            return output
        num_steps += 1
        time.sleep(float(pad_s))
        if climbs and output.logits_BTV.requires_grad:
            output.logits_BTV.register_hook(lambda gradient: -gradient)
        return (
            output._replace(logits_BTV=output.logits_BTV * float("nan"))
            if first <= num_steps <= last
            else output
        )

    Decoder.forward = forward  # type: ignore[method-assign]


if __name__ == "__main__":
    changes = list(takewhile(lambda arg: "=" in arg, sys.argv[1:]))
    alter(**dict(change.split("=", 1) for change in changes))  # type: ignore[arg-type]
    sys.argv[1 : 1 + len(changes)] = []
    main()
