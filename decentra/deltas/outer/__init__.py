"""The DiLoCo outer step, which aggregates the deltas of a round into one update.

One `Aggregator` per fragment computes the updates, and owns all state between rounds. The host,
trusted peers and `decentra simulate` all use it. A round has four steps:

| step | modules |
|---|---|
| bound the members | `bounds`, with `outliers` and `dominance` |
| judge the guests | `guests`, with `reference` and `guest_rules` |
| take the outer step | `optimizers`, with `whitening` |
| encode the update | `encoding` |

## Defences

Each level of trust has one defence. **Members** are protected against each other's mistakes, and
are never penalised for having different data. **Guests** are judged against the members, and enter
the outer step as one delta. Where a run cannot judge its guests, they get the members' bounds.
`decentra allow` exempts a member from all comparisons with the others (`log.Allowed`).

In an asynchronous run, the host also rejects an update whose norm exceeds a limit derived from
recent updates, so an honest reducer rescales it first (`protocol/limits.py`).

Guests steer nothing: `RunState.is_guest` tells every part of the coordinator whose reports to
ignore. The log records each verdict, and the tokens that were accepted.

## Error feedback and state

Compression errors, and what the limit removes, are fed back. They remain in the live weights and
become part of the next delta. Asynchronous pretraining with a sparse codec decays them
(`codec.error_decay`), because the peers would otherwise drift apart
(`peer/sending/delta_tracker.py`). The compression error of an update is its *residual*, which is
added to the next update if `CodecRules.has_residuals`.

A real run keeps an aggregator's state in three places:

- The residual and the outer momentum (`carry`) pass from reducer to reducer as a blob
  (`peer/reducing/handover.py`).
- The state of an optimizer that only the host runs is on its disk (`storage/optimizer_states.py`).
- What the defences remember (`history`) is in memory, and in a run with guests also on the host's
  disk (`peer/reducing/aggregators.py`).

Only the host reduces in a run that judges its guests. The log records the members' cosine, which
is all that a host needs to go on judging after a take-over.
"""
