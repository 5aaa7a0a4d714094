"""The decision logic of the service, the gRPC server on the host that coordinates a run.

Start with `coordinator`.

## Asynchronous rounds

Fragments are streamed (`peer/sending/streaming.py`). Each has a position in the round, and is
copied just before it is sent. A peer starts its next round once one small fragment, the anchor, has
been merged, which aligns the peers without a shared clock. In very short rounds, a fragment is sent
as soon as its previous delta has been merged. Some runs and peers send all fragments at once, and
final deltas are never streamed.

The fastest trainers set the pace (`protocol/pacing.py`), and the service marks those below half of
it as *slow*. Regular trainers, which always include the three fastest, send a delta after
`rounds.inner_steps` and `rounds.min_interval_s`. The reducer waits for them up to twice their
recent median delay (`protocol/stragglers.py`). If there are more than `rounds.max_senders`, they
are sampled (`client_sampling`).

A slow trainer sends a delta once it also covers 60 % of a fast trainer's tokens, or 100 steps. It
is never sampled, and the reducer waits for it only after `decentra stop`. It defines the median for
clipping only if fewer than three regular trainers have the part.

A late delta is merged into the next update, with a lower weight if
`AggregationRules.discounts_stale_deltas`. With clipping, a round that has fewer than half of three
or more expected deltas closes only after `rounds.straggler_timeout_s`.

## Synchronous rounds

Each participant's training steps are divided evenly among the rounds. Round k takes slice k from
every participant, and closes when all have delivered (`is_complete` in
`protocol/participation.py`).

In this example, the host invites anna and ben to a run with 4 rounds. anna declares 40 steps in
total, and ben 8. *Coverage* is the fraction of a participant's slices that is in the weights.

| event | anna's steps | ben's steps | new log entries | ben's coverage |
|---|---|---|---|---|
| anna joins and waits | 1-10 | | anna's numbers of rows and steps | |
| ben joins an hour later | | 1-2 | ben's numbers; round 1 with both deltas | 1 |
| ben crashes and restarts | 11-20 | 3, then 3-4 | round 2 | 1 |
| ben's laptop sleeps; `excuse` | 21-30 | 5 | ben is excused; round 3 without him | 2/3 |
| the laptop wakes | 31-35 | discards 5; 7-8 | ben has returned | 2/3 |
| `rollback --to 2` | again 21-40 | again 5-8 | the rollback; rounds 3 and 4 | 1 |

- Sidecar: Lets the trainer run one slice, and discards the slice if the run moves on from its
  starting weights (`peer/sending/slice_sender.py`).
- Host: Stores a complete slice before acknowledging it, and deletes it once it can no longer be
  merged (`storage/slices.py`).
- Host: Acts as the only reducer: it clips each delta relative to the others in its round, and takes
  the outer step (`deltas/outer/bounds.py`).
- Host: Enrols the peers that `decentra invite` has named, and closes their invites when they expire
  (`host/invitees.py`).
- Service: Commits all fragments of a round in one entry, with the merged fraction of each slice
  (`protocol/coordination/rounds.py`).
- Service: Enrols and excuses peers, and reports which peers the round is waiting for
  (`protocol/coordination/progress_tracker.py`).

The round number determines the data position and the learning rate. Without restarts and excused
peers, the result is therefore independent of the machines' speeds. A rollback resets all fragments
to the same closed round, including when a new host lacks the latest weights.

## Selecting the result of a synchronous run

- Sidecar: Requests validation at round 0, at the end of each epoch and after the last round
  (`peer/sending/slice_sender.py`).
- Trainer: Evaluates the committed weights between two steps. It is unblocked once more after the
  last round to do so (`swarm/evaluation.py`, `swarm/session.py`).
- Service: Logs one validation loss (`Score`) per peer and round, if the hash of the evaluated
  weights matches that round (`protocol/results.py`).
- Service: Waits for the final losses, then writes the selected round into the `Ended` entry
  (`protocol/coordination/ending.py`).
- Any client: Builds the same result table from the log (`runs/result.py`).

A rollback removes the losses of the reverted rounds. `decentra simulate` selects its result with
the same function. Losses on the validation sets of earlier versions travel in the same `Score`, and
`runs/earlier_sets.py` reports those that have risen. When a peer's validation data changes, its
scores move to `RunState.replaced_scores`, which are reported but select nothing. `train/replay.py`
implements the recipe's protection against forgetting.

## Stages

An asynchronous recipe run reads its budget, learning rate and public dataset from `RunState.stage`.
The manifest defines the first stage, and a `log.Staged` entry starts each later one.

- Organiser: Derives the stage from the command's options and the run's state, and signs it with the
  run key (`host/stage_plan.py`, `config/stages.py`).
- Service, peers: Verify the signature, the stage's number and its compatibility with the manifest
  (`protocol/auth/signed_log.py`, `protocol/run_state.py`).
- Sidecar: Sends the current learning rate and datasets to the trainer
  (`peer/sending/delta_schedule.py`, `peer/sending/shard_reporter.py`).
- Trainer: Switches to the new dataset, or pauses if its user has not agreed to that dataset
  (`train/rows/public.py`, `data/public.py`).
- Host: Keeps a checkpoint at each *milestone*: the start of a learning rate decay, the end of a
  stage, and the end of any run (`peer/weights/earlier_rounds.py`).

Shard reports and assignments identify their dataset, so those from before a switch are ignored. The
validation rows are stored with the run (`data/held_out.py`).
"""
