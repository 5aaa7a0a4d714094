"""Fine-tuning runs: peers train a pretrained model with TRL, transformers, PEFT and datasets. The
swarm is a callback.
"""

from decentra.data.rows import read_rows
from decentra.recipes.finetuning_run import Run, fetch_run, hold_out, warn_of_long_rows
from decentra.runs.create_finetuning import create_run
from decentra.runs.create_mixture import Sharing

__all__ = [
    "Run",
    "Sharing",
    "create_run",
    "fetch_run",
    "hold_out",
    "read_rows",
    "warn_of_long_rows",
]
