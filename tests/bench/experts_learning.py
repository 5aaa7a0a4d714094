"""Compares adapters on a share of the experts with adapters on all experts, and on attention.

Four peers in one process each translate into one language of the system's gettext catalogues. They
take turns on one copy of the model in 32 bits; there is no codec and no delay. Run it with
`python -m tests.bench.experts --learning`.

Shapes: B rows, T tokens, L layers, E experts, K experts of a token.
"""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import AutoTokenizer

from decentra.models.adapters import add_adapters, make_lora_config
from decentra.models.building import build_empty, load_tensors
from decentra.models.checkpoints import CheckpointReader
from decentra.models.experts import count_experts, expert_layers
from decentra.models.hf.hub import resolve_model
from decentra.models.hf.pretrained import build_meta_model
from decentra.tools.expert_routing import trace_routing
from tests.bench.measure import report_progress
from tests.bench.translations import read_messages

LANGUAGES = {"pl": "Polish", "fi": "Finnish", "sv": "Swedish", "hu": "Hungarian"}
ARMS = ("share", "all experts", "share by use", "attention")
RATES = (1e-3, 5e-4)
RANK = 16
NUM_ROUNDS = 4
INNER_STEPS = 4
BATCH_SIZE = 4
NUM_HELD_OUT = 32
NUM_ROUTED_ROWS = 32  # the use of the experts is counted on these rows
NUM_OTHER_TOKENS = 192  # of Python code, on which forgetting is measured
IGNORED_LABEL = -100
OUTER_RATE = 2  # as in a run: a tensor moves by at most twice the mean of its deltas

Parameters = dict[str, nn.Parameter]


class Row(NamedTuple):
    prompt: list[int]
    answer: list[int]


def translations(tokenizer: Any, code: str) -> list[Row]:
    """Returns short messages of the system's programs with their translations, shuffled."""
    pairs = {}
    for english, answer in read_messages(code):
        is_plain = (english + answer).replace(" ", "").isalpha()
        if is_plain and 18 < len(english) < 32 and len(answer) < 40:
            pairs[english] = answer
    rows = [
        Row(
            tokenizer(f"English: {english}\n{LANGUAGES[code]}:").input_ids,
            tokenizer(f" {answer}\n").input_ids,
        )
        for english, answer in sorted(pairs.items())
    ]
    random.Random(code).shuffle(rows)
    return rows


def answer_loss(model: Any, rows: Sequence[Row]) -> Tensor:
    """Returns the mean loss of the answers' tokens, in nats."""
    length = max(len(row.prompt) + len(row.answer) for row in rows)
    tokens_BT = torch.zeros(len(rows), length, dtype=torch.int64)
    labels_BT = torch.full_like(tokens_BT, IGNORED_LABEL)
    for number, (prompt, answer) in enumerate(rows):
        end = len(prompt) + len(answer)
        tokens_BT[number, :end] = torch.tensor(prompt + answer)
        labels_BT[number, len(prompt) : end] = torch.tensor(answer)
    return model(tokens_BT, labels=labels_BT, use_cache=False).loss


def experts_by_use(model: Any, rows: Sequence[Row], count: int) -> list[str]:
    """Returns the experts that the router uses most in each layer (ESFT, arXiv 2407.01906)."""
    # One row at a time, so that no padding is counted.
    traces = [trace_routing(model, torch.tensor([row.prompt + row.answer])) for row in rows]
    experts_LTK = torch.cat([trace.experts_LTK for trace in traces], dim=1)
    prefixes = []
    for name, experts_TK in zip(expert_layers(model), experts_LTK, strict=True):
        counts_E = experts_TK.flatten().bincount(minlength=count_experts(model))
        prefixes += [f"{name}.{expert}." for expert in counts_E.topk(count).indices.tolist()]
    return prefixes


def trained_by_peers(model: Any, arm: str, data: Sequence[Sequence[Row]]) -> list[Parameters]:
    """Returns the parameters that each peer trains in this arm."""
    adapters = {name: value for name, value in model.named_parameters() if name.endswith("lora.B")}
    share = model.config.num_local_experts // len(data)
    trained = []
    for peer, rows in enumerate(data):
        if arm == "attention":
            patterns = [".self_attn."]
        elif arm == "all experts":
            patterns = [".experts."]
        elif arm == "share":
            patterns = [f".experts.{expert}." for expert in range(peer * share, (peer + 1) * share)]
        else:
            patterns = experts_by_use(model, rows[:NUM_ROUTED_ROWS], share)
        names = [name for name in adapters if any(pattern in name for pattern in patterns)]
        trained.append({name: adapters[name] for name in names})
    return trained


def train(model: Any, peers: list[Parameters], data: Sequence[Sequence[Row]], rate: float) -> None:
    """Trains the adapters from zero, and leaves the result in the model."""
    optimizers = [torch.optim.AdamW(own.values(), rate, weight_decay=0.0) for own in peers]
    num_trainers = Counter(chain.from_iterable(peers))
    for round_number in range(NUM_ROUNDS):
        deltas = []
        for own, rows, optimizer in zip(peers, data, optimizers, strict=True):
            first_row = round_number * INNER_STEPS * BATCH_SIZE
            deltas.append(inner_steps(model, own, rows[first_row:], optimizer))
        for own, delta in zip(peers, deltas, strict=True):
            for name, parameter in own.items():
                parameter.data += delta[name] * min(1.0, OUTER_RATE / num_trainers[name])


def inner_steps(
    model: Any, own: Parameters, rows: Sequence[Row], optimizer: torch.optim.Optimizer
) -> dict[str, Tensor]:
    """Returns one peer's delta, and restores its parameters."""
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name in own)
    before = {name: parameter.detach().clone() for name, parameter in own.items()}
    for step in range(INNER_STEPS):
        answer_loss(model, rows[step * BATCH_SIZE : (step + 1) * BATCH_SIZE]).backward()
        nn.utils.clip_grad_norm_(own.values(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    delta = {name: parameter.detach() - before[name] for name, parameter in own.items()}
    for name, parameter in own.items():
        parameter.data.copy_(before[name])
    return delta


def measure(model_name: str, rates: Sequence[float] = RATES) -> dict[str, Any]:
    """Returns, for each arm and rate, the gain in held-out loss and the loss on other text."""
    folder, _ = resolve_model(model_name, with_weights=True)
    with CheckpointReader(folder) as files:
        model = build_empty(files.config)
        load_tensors(model, files.shapes, files)
    add_adapters(model, make_lora_config(build_meta_model(files.config), RANK, with_dense=True))
    tokenizer = AutoTokenizer.from_pretrained(folder)
    languages = [translations(tokenizer, code) for code in LANGUAGES]
    held_out = [rows[:NUM_HELD_OUT] for rows in languages]
    data = [rows[NUM_HELD_OUT:] for rows in languages]
    python_code = tokenizer(Path(json.__file__).read_text()).input_ids[:NUM_OTHER_TOKENS]

    @torch.no_grad()
    def losses() -> tuple[float, float]:
        translation_losses = [float(answer_loss(model, rows)) for rows in held_out]
        code_row = Row(python_code[:1], python_code[1:])
        return sum(translation_losses) / len(held_out), float(answer_loss(model, [code_row]))

    initial_loss, initial_code_loss = losses()
    results = []
    for arm in ARMS:
        peers = trained_by_peers(model, arm, data)
        for rate in rates:
            train(model, peers, data, rate)
            loss, code_loss = losses()
            results.append(
                {
                    "arm": arm,
                    "rate": rate,
                    "trained_values": sum(value.numel() for value in peers[0].values()),
                    "gain": round(initial_loss - loss, 3),
                    "forgetting": round(code_loss - initial_code_loss, 3),
                }
            )
            report_progress(str(results[-1]))
            for own in peers:
                for parameter in own.values():
                    parameter.data.zero_()
    return {
        "rows": results,
        "initial_held_out_loss": initial_loss,
        "first_loss_on_other_text": initial_code_loss,
    }
