"""What one machine does without decentra, for `tests.bench.worth`.

It is TRL's `SFTTrainer` with its defaults: batches of 8 and a linear decay. The adapter is an
ordinary LoRA of which both factors learn, and no row is held out.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import datasets
import peft
import transformers
import trl

from tests.bench.banking import Row, Scores, loss, score

LORA_RANK = 16
BATCH_SIZE = 8


def train(base: Path, rows: Sequence[Row], lr: float, num_epochs: int, folder: Path) -> list[Path]:
    """Trains an adapter, and returns its checkpoint after each epoch."""
    transformers.set_seed(0)
    trainer = trl.SFTTrainer(
        model=transformers.AutoModelForCausalLM.from_pretrained(base, dtype="float32"),
        args=trl.SFTConfig(
            output_dir=str(folder),
            learning_rate=lr,
            num_train_epochs=num_epochs,
            per_device_train_batch_size=BATCH_SIZE,
            save_strategy="epoch",
            save_only_model=True,
            report_to="none",
            disable_tqdm=True,
            # These only save time on a CPU.
            bf16=False,
            activation_checkpointing=False,
            dataloader_pin_memory=False,
            padding_free=True,
            pad_to_multiple_of=None,
            max_length=None,
        ),
        train_dataset=datasets.Dataset.from_list(list(rows)),
        processing_class=transformers.AutoTokenizer.from_pretrained(base),
        peft_config=peft.LoraConfig(
            r=LORA_RANK, lora_alpha=LORA_RANK, target_modules="all-linear", task_type="CAUSAL_LM"
        ),
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    return sorted(folder.glob("checkpoint-*"), key=lambda path: int(path.name.split("-")[1]))


def best_checkpoint(checkpoints: Sequence[Path], rows: Sequence[Row]) -> tuple[Path, Scores]:
    """Goes back from the last checkpoint for as long as the loss on these rows falls."""
    best = checkpoints[-1]
    best_scores = score(best, rows)
    for checkpoint in reversed(checkpoints[:-1]):
        scores = score(checkpoint, rows)
        if loss(scores) >= loss(best_scores):
            break
        best = checkpoint
        best_scores = scores
    return best, best_scores
