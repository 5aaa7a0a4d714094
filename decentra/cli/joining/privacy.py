"""The privacy notices that `decentra show` and `decentra join` print.

The notices tell a user what others can learn about their training examples (rows). A reducer is a
machine that receives the peers' deltas and aggregates them into an update. See docs/privacy.md for
details.
"""

from __future__ import annotations

LEAVES_YOUR_MACHINE = (
    "weight changes (deltas), computed from your data; "
    "losses; counts of rows, steps and inputs; the format of your rows; "
    "your addresses and your name"
)
_ORGANISER = (
    "controls the program that reads your rows (model, tokenizer, chat template, batch size), "
    "and can make it reveal them verbatim"
)
_ORGANISER_OF_OWN_LOOPS = (
    "chooses the weights that your loop trains and how often it sends a delta, "
    "and can use both to recover rows"
)
JOIN_NOTICE = (
    f"privacy: the organiser {_ORGANISER}. "
    "Other peers can recover parts of them from what you send. "
    "Join only with data that you would show to them; see 'decentra show INVITE' for details"
)


def who_learns_what(*, has_custom_loops: bool) -> dict[str, str]:
    """Returns what each party can learn about a peer's data.

    Args:
        has_custom_loops: Whether the peers use custom training loops.

    Returns:
        A mapping from each party to a description. Key and value together form a sentence.
    """
    return {
        "the organiser": _ORGANISER_OF_OWN_LOOPS if has_custom_loops else _ORGANISER,
        "each reducer": (
            "sees your deltas, which can reveal your training inputs and confirm a guessed row. "
            "The reducers are the host and, in an async run, peers that the organiser trusts"
        ),
        "any peer": (
            "sees every update and your losses and counts; if few peers train, an update reveals "
            "as much as your delta"
        ),
        "any invite holder": "can download the model, which may reproduce your data",
    }
