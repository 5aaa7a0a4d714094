"""Fine-tuning runs: members train a pretrained model with TRL, transformers, PEFT and datasets. The
swarm is a callback.
"""

from decentra.data.rows import read_rows
from decentra.training.create_mixture import Sharing
from decentra.training.create_tuned import create_run
from decentra.training.run import Run, fetch_run, keep_back, warn_of_long_rows

__all__ = [
    "Run",
    "Sharing",
    "create_run",
    "fetch_run",
    "keep_back",
    "read_rows",
    "warn_of_long_rows",
]
