"""The DiLoCo outer step, which aggregates the deltas of a round into one update.

## Error feedback and state

Compression and clipping errors are fed back. They remain in the live weights and become part of the
next delta. Asynchronous pretraining with a sparse codec decays them (`codec.error_decay`), because
the peers would otherwise drift apart (`peer/sending/delta_tracker.py`). The compression error of an
update is its *residual*, which is added to the next update if `CodecRules.has_residuals`.

One pure function computes a round's update by clipping, applying the outer optimizer and encoding
(`deltas/outer/round.py`). The reducer and `decentra simulate` both call it. The residual and the
outer momentum pass from one reducer to the next as a blob (`peer/reducing/handover.py`). Unless
`AggregationRules.is_reduced_by_peers`, only the host reduces, and it keeps the outer optimizer's
state on disk (`storage/optimizer_states.py`).

## Defences

No peer with a shared or open invite has more influence than two others together. Two checks enforce
this:

- The reducer compares each delta's token or step count, norm and direction with those of the other
  deltas, and reduces its weight (`clipping`).
- The host rejects an update whose norm exceeds a limit derived from recent updates, so an honest
  reducer rescales it first (`protocol/limits.py`).

In both modes, every delta first passes the outlier bound (`deltas/outer/outliers.py`). It is the
only comparison for a peer with a personal invite, which is not clipped for having different data.
`decentra allow` exempts a trainer from all comparisons with the others (`log.Allowed`).

Guests steer nothing. In a run that judges its guests, `RunState.is_guest` tells every part of the
coordinator whose reports to ignore. The clipper sees only the members' deltas.
`deltas/outer/guests.py` then judges each guest against them, by the rules in
`deltas/outer/guest_rules.py`, and the guests enter the outer step as one weighted mean. The judge's
history is kept only in the host's memory, so the host is the only reducer. The log records each
verdict, and the tokens that were accepted.
"""
