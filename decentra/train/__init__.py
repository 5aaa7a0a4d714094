"""The built-in training script (the recipe) and building blocks for custom scripts.

A script gets its model, tokenizer, dataset and training arguments from `fetch_run`, trains with
TRL, and joins the run through a `decentra.SwarmCallback`. `recipe.py`, which `decentra join` runs,
is a complete example.
"""

from decentra.train.rows.preparation import PreparedRows
from decentra.train.run import Run, fetch_run

__all__ = ["PreparedRows", "Run", "fetch_run"]
