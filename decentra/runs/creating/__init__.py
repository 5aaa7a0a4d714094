"""Creates new runs.

`recipe` (for the built-in training script) and `custom` (for custom training loops) choose the
initial weights, and a preset from `defaults`. `planning` derives the remaining settings from the
model and the links in one pass, and `initial_checkpoint` writes the run folder.

## Defaults

The presets select the outer optimizer from those in `deltas/outer/optimizers.py`:

| kind of run | synchronous | asynchronous |
|---|---|---|
| pretraining | `adaptive_sum` | `adaptive_nesterov` |
| fine-tuning | `whitened_sum` | `mean` |
| custom training loop | `whitened_mean` | `whitened_mean` |

The inner optimizer, learning rate and number of local steps of a custom loop are unknown, so any
uniform outer learning rate above FedAvg's overshoots for some loops. Whitening amplifies only the
weak singular directions of the step, and adds at most half of its norm
(`deltas/outer/whitening.py`).

In pretraining, the inner optimizer is Muon for hidden matrices and AdamW for the rest
(`models/optimizer.py`, `models/muon.py`).
"""
