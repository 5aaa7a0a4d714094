"""The built-in training script (the recipe) and building blocks for custom scripts.

A script gets its model, tokenizer, dataset and training arguments from `fetch_run`, trains with
TRL, and joins the run through a `decentra.SwarmCallback`. `recipe.py`, which `decentra join` runs,
is a complete example.

## A training step

The recipe's step runs inside the loop of transformers' `Trainer`, which `train/trainer.py`
subclasses. One step does the following, in this order:

- Batch: The rows of the peer's position are collated into micro-batches, and their labels are
  counted on the CPU (`get_train_dataloader`, `get_batch_samples`). A CPU trains rows of very
  different lengths in separate passes (`train/micro_batches.py`).
- Replay: In some fine-tuning steps, the gradient of a sample from the initial model is added
  (`train/replay.py`).
- Forward, for each micro-batch: Each block gathers its trained experts in the compute dtype, and
  runs as one compiled graph. A mask that only marks right padding is dropped (`training_step`,
  `models/compiled_blocks.py`, `models/moe/layers.py`).
- Loss: Fine-tuning uses TRL's loss, and without Triton scores the labels itself
  (`models/label_scores.py`). Pretraining compiles the head with the cross entropy, and adds the
  routers' losses (`compute_loss`, `models/head_loss.py`, `models/scratch.py`).
- Backward: The loss is weighted by the micro-batch's labels. Only the peer's own experts get
  gradients, and each expert's tokens are counted on the device (`models/moe/grouped.py`).
- Optimizer: The `Trainer` clips the gradients and steps the inner optimizer
  (`models/optimizer.py`).
- Exchange: The optimizer's hook counts the step, reports it to the sidecar, and serves the
  sidecar's requests for weights (`swarm/swarm.py`, `swarm/session.py`).
- End: The scheduler reads the run's progress. Callbacks evaluate the global model and save the
  optimizer's state when that is due (`train/schedule.py`, `swarm/callback.py`,
  `train/optimizer_state.py`).

A graph must not depend on anything that changes during a run. The grouped matmuls are therefore
custom operators (`models/moe/custom_ops.py`), which hide the trained experts, the frozen storage
and the choice of kernel. All sizes are dynamic, except that a micro-batch of one row has its own
graph. A function that cannot be compiled runs uncompiled (`models/compiler.py`).

In pretraining, the CPU does not wait for the device within a step, except to check the loss scale
in fp16, or if `models/moe/grouping_tuner.py` has found that the grouping `Loop` is fastest.
"""

from decentra.train.rows.preparation import PreparedRows
from decentra.train.run import Run, fetch_run

__all__ = ["PreparedRows", "Run", "fetch_run"]
