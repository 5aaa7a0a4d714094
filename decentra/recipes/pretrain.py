"""Pretrains a run's model together with its other peers, on windows of text.

`decentra join` runs this. Shapes: B batch, T tokens.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from dataclasses import replace
from itertools import repeat
from typing import Any

import torch
from torch import Tensor, nn

from decentra.config import Manifest, PeerConfig, TrainSpec
from decentra.data.domains import embedded_domain, embedded_domains
from decentra.data.tokens import BYTES, TOKENIZER_FILE, Tokenizer, load_tokenizer
from decentra.data.windows import source_for
from decentra.doctor.forecast import usual_workload
from decentra.errors import ConfigError, DecentraError
from decentra.hf.pretrained import config_of
from decentra.hf.tokenizer import try_tokenizer_file
from decentra.ids import PeerId
from decentra.models.evaluate import evaluate
from decentra.models.experts import tokens_per_expert
from decentra.models.optimizer import make_optimizer
from decentra.models.scratch import build_model, training_loss
from decentra.runs import loading
from decentra.runs.cache import model_folder
from decentra.runs.peer_state import expected_share_size
from decentra.runs.size_check import check_size
from decentra.swarm.swarm import Swarm

LOSS_DECAY = 0.95
NUM_WINDOWS = 16  # evaluated in each held-out text, always the same ones
NUM_BAD_STEPS = 5  # in a row with numbers that are not finite: the run's weights are taken again


def tokenizer_of(manifest: Manifest) -> Tokenizer:
    """The tokenizer of a run whose files were fetched. Raises ConfigError."""
    digest = manifest.data.tokenizer
    if digest is None:
        return BYTES
    tokenizer = load_tokenizer(model_folder(manifest.run_id()) / TOKENIZER_FILE, digest)
    try_tokenizer_file(tokenizer.data)
    return tokenizer


def device_of(name: str) -> torch.device:
    """``auto`` is CUDA where there is one, else the CPU. Raises ConfigError."""
    if name == "auto":
        return torch.device("cuda" if torch.cuda.is_available() else "cpu")
    kind, _, index = name.partition(":")
    if kind not in ("cpu", "cuda") or (index and not index.isdecimal()):
        raise ConfigError(f"device: expected 'auto', 'cpu', 'cuda' or 'cuda:N', got {name[:40]!r}")
    if kind == "cuda" and int(index or 0) >= torch.cuda.device_count():
        raise ConfigError(
            f"device '{name}': this machine has {torch.cuda.device_count()} CUDA devices; use 'auto' or 'cpu'"
        )
    return torch.device(name)


def learning_rate(
    manifest: Manifest, num_steps: int, run_rounds: float, run_tokens: float
) -> float:
    """Learning rate of a peer's step ``num_steps`` (0: the first). It rises while moments are
    new, and falls near the end of a run that has one.

    Peers of different speeds follow one schedule: the run's end is a function of what the swarm
    did, not of what one of them did.
    """
    train, stop = manifest.train, manifest.stop
    left = 1.0 - max(run_rounds / (stop.rounds or math.inf), run_tokens / (stop.tokens or math.inf))
    falls = min(1.0, max(0.1, left / train.decay_fraction)) if train.decay_fraction else 1.0
    return train.lr * falls * min(1.0, (num_steps + 1) / max(1, train.warmup_steps))


def optimizer_for(model: nn.Module, manifest: Manifest) -> torch.optim.Optimizer:
    """Returns the run's inner optimizer. It frees the gradients in each step."""
    is_orthogonal = manifest.outer.rule == "orthogonal"
    optimizer = make_optimizer(model, manifest.train, is_orthogonal=is_orthogonal)
    # Before the hook of the swarm, whose exchange takes the memory of the gradients.
    optimizer.register_step_post_hook(lambda *_: optimizer.zero_grad())
    return optimizer


def backward(model: nn.Module, tokens_BT1: Tensor, train: TrainSpec) -> float | None:
    """Computes and clips the gradients of one batch.

    Returns:
        The cross entropy in nats per token; None, and no gradients, if a number was not finite.
    """
    device = tokens_BT1.device.type
    with torch.autocast(device, dtype=torch.bfloat16, enabled=device == "cuda"):
        loss = training_loss(model, tokens_BT1, train)
    loss.total.backward()  # type: ignore[no-untyped-call]
    norm = nn.utils.clip_grad_norm_(model.parameters(), train.grad_clip)
    if math.isfinite(norm.item()) and math.isfinite(loss.total.item()):
        return loss.cross_entropy.item()
    model.zero_grad()
    return None


def update(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Makes an optimizer step at this rate."""
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.step()


def _build(manifest: Manifest, config: PeerConfig, device: torch.device) -> Any:
    """Returns the model with the run's first weights if it began from scratch, else with zeros."""
    folder = model_folder(manifest.run_id())
    model_config = config_of(folder)
    check_size(manifest, model_config)
    num_experts = expected_share_size(manifest, config)
    workload = replace(usual_workload(manifest), num_experts=num_experts)
    workload = loading.plan(manifest, workload, device, config.bits)
    if config.experts is None and config.num_experts is None:
        loading.announce_adoption(manifest, workload)
    storage = loading.storage_of(workload, folder)
    if manifest.model.is_pretrained:
        return loading.build_for_whole_weights(folder, storage, device=device)
    return build_model(model_config, manifest.seed, storage, device)


def train(
    manifest: Manifest,
    config: PeerConfig,
    join: Callable[[nn.Module, torch.optim.Optimizer], Swarm],
    say: Callable[[int, float], None] = lambda _step, _loss: None,
) -> Swarm:
    """Trains until the run is over, all peers are done, or `swarm.stop` is called.

    Args:
        manifest: The run, whose files have been fetched.
        config: This peer's settings.
        join: Makes the swarm of a model and its optimizer.
        say: Gets the number of steps and the mean of the last losses after each step.

    Raises:
        ConfigError: The model does not fit this machine, or a setting is wrong.
        DataError: The peer's text cannot be used.
    """
    torch.set_num_threads(config.threads)
    device = device_of(config.device)
    tokenizer = tokenizer_of(manifest)
    # Each process draws its own order, so a restart does not read the same text first again.
    source = source_for(manifest, config, PeerId(os.urandom(8).hex()), tokenizer)
    model = _build(manifest, config, device).train()
    optimizer = optimizer_for(model, manifest)
    names = [name for name in manifest.data.domains if name in embedded_domains()]
    texts = [tokenizer.encode(embedded_domain(name, manifest.data).held_out) for name in names]

    def held_out_loss() -> float:
        seq_len = manifest.data.seq_len
        losses = [evaluate(model, text, seq_len, max_windows=NUM_WINDOWS) for text in texts]
        return sum(losses) / len(losses)

    first_loss = held_out_loss() if texts and not manifest.model.is_pretrained else None
    num_steps = 0
    num_bad_steps = 0
    mean_loss = math.nan
    with join(model, optimizer) as swarm:
        swarm.first_loss = first_loss
        batches = map(source.next_batch, repeat(manifest.train.batch_size))
        for batch_BT1 in swarm.batches(batches, config.max_steps):
            metrics = swarm.metrics()
            run_rounds = metrics.get("swarm/rounds", 0)
            lr = learning_rate(manifest, num_steps, run_rounds, metrics.get("swarm/run_tokens", 0))
            loss = backward(model, batch_BT1.to(device), manifest.train)
            if loss is None:
                num_bad_steps += 1
                if num_bad_steps >= NUM_BAD_STEPS:
                    raise DecentraError(
                        f"{num_bad_steps} steps in a row were not finite; "
                        "join again; train.lr may be too high"
                    )
                continue
            num_bad_steps = 0
            num_steps += 1
            mean_loss = loss if num_steps == 1 else LOSS_DECAY * mean_loss + (1 - LOSS_DECAY) * loss
            swarm.loss = mean_loss
            swarm.expert_tokens = dict(enumerate(tokens_per_expert(model)))
            update(optimizer, lr)  # the swarm exchanges in a hook after the step
            say(num_steps, mean_loss)
            if texts:
                swarm.measure(held_out_loss)
    if texts:
        swarm.measure(held_out_loss)
    return swarm
