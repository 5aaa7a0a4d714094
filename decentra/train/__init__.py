"""The recipe that `decentra join` runs, and the parts for training scripts of your own.

A script gets the model, tokenizer, rows and arguments from `fetch_run`, trains with TRL, and joins
the run with a `decentra.SwarmCallback`. `recipe.py` is a complete example.
"""

from decentra.train.rows.preparation import PreparedRows
from decentra.train.run import Run, fetch_run

__all__ = ["PreparedRows", "Run", "fetch_run"]
