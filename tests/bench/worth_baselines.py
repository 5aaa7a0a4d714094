"""What three people could do without a swarm, for `tests.bench.worth`.

They train alone, merge their separate adapters with PEFT, or pool their data on one machine. All of
these use the adapter and the learning rate that `decentra init` chooses, and TRL's `SFTTrainer`.
Shapes: B batch, T tokens, D hidden size, A answer tokens of a batch.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import mean
from typing import Any

import datasets
import peft
import torch
import transformers
import trl
from torch import Tensor
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

from decentra.data.domains import read_embedded_domain
from decentra.models.evaluate import evaluate
from tests.bench.translations import Row, Split

Example = tuple[Tensor, Tensor]

GENERAL_WINDOW_TOKENS = 128
NUM_GENERAL_WINDOWS = 8
EVAL_BATCH_SIZE = 8
NUM_CHECKPOINTS = 4  # of a peer that trains alone
NUM_SELECTION_ROWS = 40  # of each language, on which the merge methods are compared
# Arguments of PEFT's `add_weighted_adapter`, with the weight of each adapter. "cat" is exact: with
# 1/3 it is the mean of the three changes.
MERGE_METHODS: dict[str, tuple[float, dict[str, Any]]] = {
    "cat, mean": (1 / 3, {"combination_type": "cat"}),
    "cat, 0.5": (0.5, {"combination_type": "cat"}),
    "linear": (1 / 6, {"combination_type": "linear"}),
    "ties": (0.5, {"combination_type": "ties", "density": 0.5}),
    "dare_linear": (1 / 6, {"combination_type": "dare_linear", "density": 0.7}),
}


@dataclass(frozen=True)
class Recipe:
    """How each peer trains.

    Attributes:
        model: The base model's name or folder.
        rank: Of the LoRA adapter.
        sft: Arguments of `trl.SFTConfig`, with the batch size and the learning rate.
        num_steps: Optimizer steps of each peer.
        seed: Of the adapter's A matrices and of the order of the rows.
    """

    model: str
    rank: int
    sft: Mapping[str, Any]
    num_steps: int
    seed: int


@cache
def tokenizer_of(model: str) -> Any:
    return transformers.AutoTokenizer.from_pretrained(model)


def load_base(model: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)


def with_new_adapter(model: str, rank: int, seed: int) -> Any:
    """Returns the base model with a LoRA adapter of which only B learns, as in a run."""
    torch.manual_seed(seed)  # all adapters get the same A
    config = peft.LoraConfig(
        r=rank, lora_alpha=rank, target_modules="all-linear", task_type="CAUSAL_LM"
    )
    adapted = peft.get_peft_model(load_base(model), config)
    for name, parameter in adapted.named_parameters():
        if "lora_A" in name:
            parameter.requires_grad_(False)
    return adapted


def token_losses(model: Any, examples: Sequence[Example], answers_only: bool = True) -> Tensor:
    """Returns the loss of each token that counts, in nats."""
    ids, masks = zip(*examples, strict=True)
    if not answers_only:
        masks = tuple(torch.ones_like(mask) for mask in masks)
    ids_BT = pad_sequence(list(ids), batch_first=True)
    counts_BT = pad_sequence(list(masks), batch_first=True)[:, 1:]
    hidden_BTD = model.get_decoder()(input_ids=ids_BT[:, :-1]).last_hidden_state
    logits = model.get_output_embeddings()(hidden_BTD[counts_BT])
    targets_A = ids_BT[:, 1:][counts_BT]
    return F.cross_entropy(logits, targets_A, reduction="none")


@torch.no_grad()
def answer_loss(model: Any, tokenizer: Any, rows: Sequence[Row]) -> float:
    """Returns the loss on the rows' answers, in nats per token."""
    examples = [tokenize(tokenizer, row) for row in rows]
    examples.sort(key=lambda example: len(example[0]))
    model.eval()
    losses = []
    for start in range(0, len(examples), EVAL_BATCH_SIZE):
        losses.append(token_losses(model, examples[start : start + EVAL_BATCH_SIZE]))
    return torch.cat(losses).mean().item()


def forgetting(model: Any, base: str) -> float:
    """Returns how much higher the loss on English prose is than the base model's."""
    return _general_loss(model, base) - _base_general_loss(base)


@cache
def _base_general_loss(base: str) -> float:
    return _general_loss(load_base(base), base)


def _general_loss(model: Any, base: str) -> float:
    text = read_embedded_domain("prose").held_out.decode(errors="ignore")
    tokens_T = torch.tensor(tokenizer_of(base)(text, verbose=False).input_ids)
    return evaluate(model, tokens_T, GENERAL_WINDOW_TOKENS, max_windows=NUM_GENERAL_WINDOWS)


def tokenize(tokenizer: Any, row: Row) -> Example:
    """Returns the tokens of a chat, and which of them belong to the answer."""
    prompt = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True)
    chat = tokenizer.apply_chat_template(row["prompt"] + row["completion"])
    ids_T = torch.tensor(chat["input_ids"])
    return ids_T, torch.arange(len(ids_T)) >= len(prompt["input_ids"])


def losses_by_language(
    model: Any, base: str, splits: Mapping[str, Split], max_rows: int | None = None
) -> dict[str, float]:
    """Returns the loss on the test rows of each language."""
    tokenizer = tokenizer_of(base)
    return {
        language: answer_loss(model, tokenizer, split.test[:max_rows])
        for language, split in splits.items()
    }


def train(recipe: Recipe, rows: Sequence[Row], folder: Path, batch_factor: int = 1) -> list[Path]:
    """Trains an adapter of which only B learns, and returns its checkpoints, oldest first."""
    model = with_new_adapter(recipe.model, recipe.rank, recipe.seed)
    arguments = dict(recipe.sft)
    arguments["per_device_train_batch_size"] *= batch_factor
    # as in a run with `stop.rounds`, the rate decays at the end
    arguments["lr_scheduler_type"] = "warmup_stable_decay"
    arguments["lr_scheduler_kwargs"] = {
        "num_decay_steps": recipe.num_steps // 4,
        "decay_type": "linear",
        "min_lr_ratio": 0.1,
    }
    trainer = trl.SFTTrainer(
        model=model,
        args=trl.SFTConfig(
            output_dir=str(folder),
            max_steps=recipe.num_steps,
            save_steps=-(-recipe.num_steps // NUM_CHECKPOINTS),
            save_only_model=True,
            seed=recipe.seed,
            bf16=False,
            activation_checkpointing=False,
            dataloader_pin_memory=False,
            report_to="none",
            disable_tqdm=True,
            **arguments,
        ),
        train_dataset=datasets.Dataset.from_list(list(rows)),
        processing_class=tokenizer_of(recipe.model),
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    return sorted(folder.glob("checkpoint-*"), key=lambda path: int(path.name.split("-")[1]))


def with_adapter(recipe: Recipe, folder: Path) -> Any:
    """Returns the base model with an adapter merged into it."""
    return peft.PeftModel.from_pretrained(load_base(recipe.model), folder).merge_and_unload()


def best_alone(recipe: Recipe, split: Split, folder: Path) -> tuple[Path, float]:
    """Trains one peer alone, and returns its best checkpoint in hindsight with its loss."""
    tokenizer = tokenizer_of(recipe.model)
    losses = {}
    for checkpoint in train(recipe, split.train, folder):
        losses[checkpoint] = answer_loss(with_adapter(recipe, checkpoint), tokenizer, split.test)
        print(f"alone, {folder.name}, {checkpoint.name}: {losses[checkpoint]:.4f}", file=sys.stderr)
    best = min(losses, key=losses.__getitem__)
    return best, losses[best]


def best_merge(
    recipe: Recipe, adapters: Mapping[str, Path], splits: Mapping[str, Split]
) -> tuple[str, Any]:
    """Merges the adapters with each of PEFT's methods, and returns the best one with its model."""
    losses = {}
    for method in MERGE_METHODS:
        model = _merge(recipe, adapters, method)
        by_language = losses_by_language(model, recipe.model, splits, NUM_SELECTION_ROWS)
        losses[method] = mean(by_language.values())
        print(f"merged, {method}: {losses[method]:.4f}", file=sys.stderr)
    best = min(losses, key=losses.__getitem__)
    return best, _merge(recipe, adapters, best)


def _merge(recipe: Recipe, adapters: Mapping[str, Path], method: str) -> Any:
    weight, arguments = MERGE_METHODS[method]
    names = list(adapters)
    model = peft.PeftModel.from_pretrained(load_base(recipe.model), adapters[names[0]], names[0])
    for name in names[1:]:
        model.load_adapter(adapters[name], name)
    torch.manual_seed(recipe.seed)  # DARE drops values at random
    model.add_weighted_adapter(names, [weight] * len(names), "merged", **arguments)
    return model.merge_and_unload(adapter_names=["merged"])


def pooled(recipe: Recipe, splits: Mapping[str, Split], folder: Path) -> Any:
    """Returns the model of one machine that has all rows, and the batches of all peers."""
    rows = [row for split in splits.values() for row in split.train]
    checkpoints = train(recipe, rows, folder, batch_factor=len(splits))
    return with_adapter(recipe, checkpoints[-1])
