"""The messages that tell users about clipped deltas. This module performs no I/O.

Both the affected peer and `decentra status` show them.
"""

import shlex

from decentra.protocol import participation
from decentra.protocol.run_state import RunState

# A peer's clipping threshold is twice the delta norm expected from its step count, and that count
# is capped at a multiple of the median across peers. Warn if capped / declared steps is below this
# ratio. Above it, the factor of two mostly makes up for the cap.
MIN_COUNTED_FRACTION = 0.5
OWN_DELTAS_CLIPPED = (
    "this peer's deltas are much longer than the other peers', or oppose them, so the run leaves "
    "out much of its training. If its learning rate is too high, correct it and join again"
)


def clipping_notices(state: RunState) -> dict[str, str]:
    """Returns a clipping warning, by name, for each peer with far more steps than the median."""
    notices = {}
    for name, fraction in participation.counted_fractions(state).items():
        size = state.participants[name].data_size
        if size is None or fraction >= MIN_COUNTED_FRACTION or state.is_stopping:
            continue
        rows = f" on {size.num_rows:,} rows" if size.num_rows else ""
        notices[name] = (
            f"{name} declares {size.num_steps:,} steps{rows}, far more than most peers. Its deltas "
            f"are clipped as if it took {fraction * size.num_steps:,.0f}, so much of its training "
            f"may be lost. {allow_hint(name)}"
        )
    return notices


def allow_hint(name: str) -> str:
    """Returns the `decentra allow` command for this peer, with a warning about its risk."""
    return (
        "Without clipping, this peer could degrade the model, so the organiser should exempt it "
        f"only if it is trusted:\n    decentra allow RUN_DIR {shlex.quote(name)}"
    )
