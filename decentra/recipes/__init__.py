"""The training loops that `decentra join` runs, and the parts for fine-tuning scripts of your own.

A fine-tuning script gets the model, tokenizer, rows and arguments from `fetch_run`, trains with
TRL, and joins the run with a `decentra.SwarmCallback`. `finetune.py` is a complete example.
"""

from decentra.recipes.evaluation import add_evaluation
from decentra.recipes.finetuning_run import Run, fetch_run
from decentra.recipes.preparation import PreparedRows
from decentra.runs.create import Lora, Sharing, create_run

__all__ = [
    "Lora",
    "PreparedRows",
    "Run",
    "Sharing",
    "add_evaluation",
    "create_run",
    "fetch_run",
]
