"""Measures what a reducer learns about a peer's text from one delta.

The models are tiny; the codecs and the steps between two deltas are the product's defaults. The
attacks are simple ones, so every figure is a lower bound.

Shapes: R rows, T tokens, V vocabulary, D hidden, N shared values.
"""

import copy
import tempfile
import time
import warnings
from collections.abc import Mapping
from itertools import chain, islice, repeat
from pathlib import Path
from statistics import mean
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from opacus import PrivacyEngine
from peft import LoraConfig
from sklearn.metrics import roc_auc_score
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.data.domains import read_embedded_domain
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.flatten import flatten, get_slot_rows, slot_views
from decentra.deltas.fragments.layout import Layout
from decentra.deltas.outer.encoding import get_delta_codec
from decentra.models.hf.adapter_config import add_lora
from decentra.models.sharing.tensors import shared_tensors
from decentra.runs.creating.custom import create_custom_run
from decentra.runs.creating.defaults import ALL_WEIGHTS_LR, LORA_RANK
from decentra.runs.run_dir import RunDir
from peers.differential_privacy import EPSILON, make_private, private_step
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.support.pretraining import DOMAINS, Pretraining

VOCAB_SIZE = 4096
BATCH_SIZE = 8
WINDOW_TOKENS = 128
SENTENCE_TOKENS = 32
ADAPTER_RATE = 2e-3
BASE_RATE = 3e-3  # for the pretraining of the small base models
RIDGE = 0.01
NUM_ASCII_CODES = 128
EMBEDDING = "model.embed_tokens.weight"
SECRET = "My PIN is 4711; the key is here."  # 32 ASCII characters make 4096 tokens


class Run(NamedTuple):
    manifest: Manifest
    layout: Layout


def tokens_of_prose() -> Tensor:
    """Returns the embedded prose in tokens of a tokenizer that was trained on all domains."""
    texts = {name: read_embedded_domain(name).train.decode(errors="replace") for name in DOMAINS}
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts.values(), vocab_size=VOCAB_SIZE, show_progress=False)
    return torch.tensor(tokenizer.encode(texts["prose"]).ids)


def shuffled_rows(tokens: Tensor, num_tokens: int) -> Tensor:
    """Cuts a text into distinct rows, [R, T + 1]."""
    rows_RT1 = tokens.unfold(0, num_tokens + 1, num_tokens + 1).unique(dim=0)
    return rows_RT1[torch.randperm(len(rows_RT1))]


def small_model(*, is_tied: bool = False) -> nn.Module:
    config = LlamaConfig(
        vocab_size=VOCAB_SIZE,
        hidden_size=64,
        intermediate_size=192,
        num_hidden_layers=2,
        num_attention_heads=2,
        tie_word_embeddings=is_tied,
    )
    return LlamaForCausalLM(config)


def default_run(model: nn.Module) -> Run:
    """Returns the async run that `Swarm.create` makes of a model."""
    with tempfile.TemporaryDirectory() as root:
        folder = Path(root) / "run"
        manifest = create_custom_run(folder, model, files={}, settings={"mode": "async"})
        return Run(manifest, RunDir(folder).layout(manifest))


def loss_of(model: nn.Module, rows_RT1: Tensor) -> Tensor:
    logits_RTV = model(rows_RT1[:, :-1], use_cache=False).logits
    return F.cross_entropy(logits_RTV.flatten(0, 1), rows_RT1[:, 1:].flatten())


def trained_copy(model: nn.Module, rows_RT1: Tensor, lr: float, *, is_private: bool = False) -> Any:
    """Trains a copy for one epoch. If `is_private`, that spends the whole budget `EPSILON`."""
    model = copy.deepcopy(model).train()
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr, weight_decay=0.0)
    loader = DataLoader(TensorDataset(rows_RT1), BATCH_SIZE)
    if not is_private:
        for (batch_RT1,) in loader:
            loss_of(model, batch_RT1).backward()
            optimizer.step()
            optimizer.zero_grad()
        return model

    num_steps = len(loader)
    engine = PrivacyEngine(accountant="rdp")
    model, optimizer, loader = make_private(engine, model, optimizer, loader, num_steps)
    # transformers cannot run an empty batch. Skipping one only omits noise.
    for (batch_RT1,) in islice(chain.from_iterable(repeat(loader)), num_steps):
        if len(batch_RT1):
            private_step(loss_of(model, batch_RT1), optimizer)
    return model


def weights_of(model: nn.Module) -> dict[str, Tensor]:
    return {name: shared.tensor.detach() for name, shared in shared_tensors(model).items()}


def decoded_delta(
    run: Run, before: Mapping[str, Tensor], after: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Returns the delta as a reducer decodes it, by the names of the tensors."""
    delta = {name: torch.zeros(shape) for name, shape in run.layout.shapes.items()}
    for fragment in run.layout.fragments:
        change_N = flatten(after, fragment) - flatten(before, fragment)
        packet = encode_packet(
            fragment, change_N, get_delta_codec(fragment, resolve(run.manifest).codecs)
        )
        for slot, values in slot_views(decode_packet(packet, fragment).dense(), fragment):
            get_slot_rows(delta[slot.name], slot).copy_(values)
    return delta


def recovered_tokens(run: Run, delta_VD: Tensor, rows_RT1: Tensor) -> dict[str, Any]:
    """Counts the peer's tokens whose embedding moved further than that of every other token."""
    is_used_V = torch.zeros(VOCAB_SIZE, dtype=torch.bool)
    is_used_V[rows_RT1[:, :-1]] = True
    distance_V = delta_VD.norm(dim=1)
    is_recovered = distance_V[is_used_V] > distance_V[~is_used_V].max()
    return {
        "codec": run.manifest.codec_name,
        "num_steps": len(rows_RT1) // BATCH_SIZE,
        "num_distinct_tokens": int(is_used_V.sum()),
        "recovered": is_recovered.float().mean().item(),
    }


def attack_pretraining(rows_RT1: Tensor, codec: str | None = None) -> dict[str, Any]:
    """Attacks the first delta of the default mixture. Without a codec it has the default."""
    settings = {
        "name": "leakage",
        "model": {"config": {"vocab_size": VOCAB_SIZE}},
        "codec": {} if codec is None else {"name": codec},
    }
    pretraining = Pretraining(settings)
    run = Run(pretraining.manifest, pretraining.model.layout)
    model = pretraining.model.module
    before = {name: weights.detach().clone() for name, weights in model.named_parameters()}
    rows_RT1 = rows_RT1[: run.manifest.rounds.inner_steps * BATCH_SIZE]
    batches = list(rows_RT1.split(BATCH_SIZE))
    learner = pretraining.learner(SimpleNamespace(next_batch=lambda _size: batches.pop(0)))
    for number in range(len(batches)):
        learner.step(number)
    delta = decoded_delta(run, before, dict(model.named_parameters()))
    return recovered_tokens(run, delta[EMBEDDING], rows_RT1)


def attack_full_finetuning(
    base: nn.Module, rows_RT1: Tensor, *, is_private: bool = False
) -> dict[str, Any]:
    """Attacks the first delta of a run that trains all weights of a pretrained model."""
    run = default_run(base)
    rows_RT1 = rows_RT1[: run.manifest.rounds.inner_steps * BATCH_SIZE]
    model = trained_copy(base, rows_RT1, ALL_WEIGHTS_LR, is_private=is_private)
    delta = decoded_delta(run, weights_of(base), weights_of(model))
    return recovered_tokens(run, delta[EMBEDDING], rows_RT1)


def attack_with_tokenizer(base: nn.Module) -> dict[str, Any]:
    """Plays an organiser whose tokenizer has a token for each position and letter.

    The run sends a delta after each row, so the embeddings that moved spell that row.
    """
    tokens = [NUM_ASCII_CODES * position + ord(letter) for position, letter in enumerate(SECRET)]
    model = trained_copy(base, torch.tensor([[*tokens, 0]]), ALL_WEIGHTS_LR)
    delta = decoded_delta(default_run(base), weights_of(base), weights_of(model))
    letters = delta[EMBEDDING].norm(dim=1).view(-1, NUM_ASCII_CODES).argmax(dim=1)
    return {"row": SECRET, "read": "".join(map(chr, letters.tolist()))}


def regression_on_gradients(model: nn.Module, rows_RT1: Tensor) -> Tensor:
    """Returns the ridge regression, [R, N], that estimates each row's weight in a delta."""
    parameters = [shared.tensor for shared in shared_tensors(model).values()]
    gradients = []
    for row_1T1 in rows_RT1.split(1):
        parts = torch.autograd.grad(loss_of(model, row_1T1), parameters)
        gradients.append(torch.cat([part.flatten() for part in parts]))
    gradients_RN = torch.stack(gradients)
    # Adam divides each value by the size of its gradients.
    steps_RN = (gradients_RN.mean(dim=0) - gradients_RN) / gradients_RN.std(dim=0).clamp(min=1e-12)
    gram_RR = steps_RN @ steps_RN.T
    ridge_RR = RIDGE * gram_RR.diag().mean() * torch.eye(len(gram_RR))
    return torch.linalg.solve(gram_RR + ridge_RR, steps_RN)


def infer_membership(base: nn.Module, candidates_RT1: Tensor, num_draws: int) -> dict[str, Any]:
    """Measures how well a LoRA delta reveals which of the candidate rows it was trained on."""
    config = LoraConfig(r=LORA_RANK, lora_alpha=LORA_RANK, target_modules="all-linear")
    adapted = add_lora(copy.deepcopy(base), config)
    run = default_run(adapted)
    before = weights_of(adapted)
    regression_RN = regression_on_gradients(adapted, candidates_RT1)
    num_rows = run.manifest.rounds.inner_steps * BATCH_SIZE

    def area_under_curve(*, is_private: bool) -> float:
        is_member_R = torch.randperm(len(candidates_RT1)) < num_rows
        model = trained_copy(
            adapted, candidates_RT1[is_member_R], ADAPTER_RATE, is_private=is_private
        )
        delta = decoded_delta(run, before, weights_of(model))
        delta_N = torch.cat([delta[name].flatten() for name in before])
        return float(roc_auc_score(is_member_R, regression_RN @ delta_N))

    result: dict[str, Any] = {"codec": run.manifest.codec_name, "num_rows": num_rows}
    for key, is_private in (("auc", False), ("auc_private", True)):
        areas = [area_under_curve(is_private=is_private) for _ in range(num_draws)]
        result[key] = {"mean": mean(areas), "min": min(areas), "max": max(areas)}
    return result


def main() -> None:
    args = make_parser(__doc__).parse_args()
    warnings.simplefilter("ignore", UserWarning)  # Opacus warns of seeded noise
    torch.set_num_threads(1)
    torch.manual_seed(0)
    num_public_rows = BATCH_SIZE if args.quick else 800
    num_candidates = 48 if args.quick else 240
    num_draws = 1 if args.quick else 5

    public, private = tokens_of_prose().chunk(2)
    public_RT1 = shuffled_rows(public, SENTENCE_TOKENS)[:num_public_rows]
    windows_RT1 = shuffled_rows(private, WINDOW_TOKENS)
    sentences_RT1 = shuffled_rows(private, SENTENCE_TOKENS)
    base = trained_copy(small_model(), public_RT1, BASE_RATE)
    tied_base = trained_copy(small_model(is_tied=True), public_RT1, BASE_RATE)
    result = {
        "machine": describe_machine(),
        "epsilon": EPSILON,
        "scratch": attack_pretraining(windows_RT1),
        "scratch_dense": attack_pretraining(windows_RT1, "int2"),
        "whole": attack_full_finetuning(base, sentences_RT1),
        "whole_tied": attack_full_finetuning(tied_base, sentences_RT1),
        "whole_private": attack_full_finetuning(base, sentences_RT1, is_private=True),
        "lora": infer_membership(base, sentences_RT1[:num_candidates], num_draws),
        "dishonest_organiser": attack_with_tokenizer(base),
        "cpu_s": time.process_time(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
