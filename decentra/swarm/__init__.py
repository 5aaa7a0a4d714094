"""The public training API. It runs in the trainer process and has no threads or network code.

## Custom models and training loops

The exported model computes the same function as the peers' models, except for personal tensors. If
a tensor prevents that, the peer gets an error that identifies it.

- Classify each tensor of the state dict as shared, frozen or personal (`models/sharing/roles.py`,
  `deltas/fragments/unshared.py`).
- Reject a model whose tensors, base model, configuration or layers differ from the run's
  (`sidecar/model_check.py`, `models/sharing/layer_settings.py`).
- Load the frozen tensors whose hashes differ from the run's (`models/sharing/stored.py`).
- List the buffers that may be sent, and detect changes to frozen tensors and writes outside a step
  (`swarm/tensors.py`, `swarm/writes.py`).
- Hook into the step of the given optimizer, and reject it if it keeps a copy of the weights
  (`swarm/optimizers.py`, `swarm/weight_copies.py`).
- Track the loop's length and next step, and detect a loop that does not keep to them
  (`swarm/step_plan.py`, `swarm/loop_checks.py`).
- Yield the next step's batches, and record how many each step has consumed
  (`swarm/batch_feeder.py`, `swarm/positions.py`).
- Make the data order reproducible, and reject an order that is not (`swarm/order.py`,
  `swarm/fingerprints.py`).
- Record the privacy loss of an Opacus optimizer before any weights leave, and stop at its budget
  (`swarm/privacy_budget.py`).

`docs/own-loops.md` has the contract between a script and `Swarm`. A heuristic may warn, or raise an
error that `allow=` overrides (`swarm/allowances.py`), but never changes weights, step counts or
data positions.

After a restart in a synchronous run, the round determines the peer's next step. The rest of the
trainer's state is restored as follows:

- The recipe's data position: A hash of each row determines its position in the epoch
  (`train/rows/order.py`).
- The recipe's optimizer state and loss scale: They are loaded from a file if the run and the
  parameter match (`train/optimizer_state.py`).
- The data position of a custom loop or `Trainer`: The sampler repeats the epoch's order, and
  consumed batches are skipped with a message (`swarm/batches.py`, `swarm/resuming.py`).
"""
