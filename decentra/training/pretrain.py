"""Trains a run's mixture of experts together with its other members: our decoder on windows of
text. 'decentra join' runs it.

Shapes: B batch, T tokens, E experts.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from itertools import repeat

import torch
from torch import Tensor, nn

from decentra.config import Manifest, PeerConfig
from decentra.data.domains import embedded_domain, embedded_domains
from decentra.data.tokens import BYTES, TOKENIZER_FILE, Tokenizer, load_tokenizer
from decentra.data.windows import source_for
from decentra.delta.merge import is_hidden
from decentra.errors import ConfigError, DecentraError
from decentra.ids import PeerId
from decentra.model.decoder import Decoder, build_model
from decentra.model.evaluate import evaluate
from decentra.model.optimizer import AdamW
from decentra.swarm.loop import Swarm
from decentra.training.folder import model_folder

LOSS_DECAY = 0.95
NUM_WINDOWS = 16  # evaluated in each held-out text, always the same ones
NUM_BAD_STEPS = 5  # in a row with numbers that are not finite: the run's weights are taken again


def tokenizer_of(manifest: Manifest) -> Tokenizer:
    """The tokenizer of a run whose files were fetched. Raises ConfigError."""
    digest = manifest.data.tokenizer
    return (
        BYTES
        if digest is None
        else load_tokenizer(model_folder(manifest.run_id()) / TOKENIZER_FILE, digest)
    )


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
    """Learning rate of a member's step ``num_steps`` (0: the first). It rises while moments are
    new, and falls near the end of a run that has one.

    Members of different speeds follow one schedule: the run's end is a function of what the swarm
    did, not of what one of them did.
    """
    train, stop = manifest.train, manifest.stop
    left = 1.0 - max(run_rounds / (stop.rounds or math.inf), run_tokens / (stop.tokens or math.inf))
    falls = min(1.0, max(0.1, left / train.falls_over)) if train.falls_over else 1.0
    return train.lr * falls * min(1.0, (num_steps + 1) / max(1, train.warmup_steps))


def optimizer_for(model: Decoder, manifest: Manifest) -> AdamW:
    hidden = [
        parameter for name, parameter in model.named_parameters() if is_hidden(name, parameter)
    ]
    return AdamW(
        model.parameters(), manifest.train, hidden if manifest.outer.rule == "orthogonal" else ()
    )


def step(
    model: Decoder, optimizer: AdamW, tokens_BT1: Tensor, lr: float, grad_clip: float
) -> tuple[float, Tensor] | None:
    """One optimizer step; its cross entropy in nats per token, and int64 [E]: tokens sent to each
    expert, summed over layers.

    None where a number was not finite: then nothing changed.
    """
    device = tokens_BT1.device.type
    with torch.autocast(device, dtype=torch.bfloat16, enabled=device == "cuda"):
        loss = model.loss(tokens_BT1)
    loss.total.backward()  # type: ignore[no-untyped-call]
    norm = nn.utils.clip_grad_norm_(
        [p for p in model.parameters() if p.grad is not None], grad_clip
    )
    if not (math.isfinite(norm.item()) and math.isfinite(loss.total.item())):
        optimizer.forget_gradients()
        return None
    optimizer.step(lr)
    return loss.cross_entropy.item(), loss.tokens_per_expert_E


def train(
    manifest: Manifest,
    config: PeerConfig,
    join: Callable[[nn.Module], Swarm],
    say: Callable[[int, float], None] = lambda _step, _loss: None,
) -> Swarm:
    """Train until the run is over, all members are done, or ``swarm.stop``. ``join`` makes the
    swarm of a model. Raises ConfigError, DataError.
    """
    torch.set_num_threads(config.threads)
    device = device_of(config.device)
    # the order of the text is drawn anew by each process: what it read before it need not read
    # again first
    tokenizer = tokenizer_of(manifest)
    source = source_for(manifest, config, PeerId(os.urandom(8).hex()), tokenizer)
    model = build_model(manifest.model, manifest.seed).to(device)
    optimizer = optimizer_for(model, manifest)
    num_steps, num_bad, loss_mean, sent_E = (
        0,
        0,
        math.nan,
        torch.zeros(manifest.model.num_experts, dtype=torch.int64),
    )
    names = [name for name in manifest.data.domains if name in embedded_domains()]
    texts = [tokenizer.encode(embedded_domain(name, manifest.data).held_out) for name in names]

    def judge() -> float:
        return sum(
            evaluate(model, text, manifest.data.seq_len, max_windows=NUM_WINDOWS) for text in texts
        ) / len(texts)

    # the run's first weights, where it began with nothing
    first_loss = judge() if texts and not manifest.files else None
    with join(model) as swarm:
        swarm.first_loss = first_loss
        for batch_BT1 in swarm.batches(
            map(source.next_batch, repeat(manifest.train.batch_size)), config.max_steps
        ):
            so_far = swarm.metrics()
            lr = learning_rate(
                manifest,
                num_steps,
                so_far.get("swarm/rounds", 0),
                so_far.get("swarm/run_tokens", 0),
            )
            found = step(model, optimizer, batch_BT1.to(device), lr, manifest.train.grad_clip)
            if found is None:
                num_bad += 1
                if num_bad >= NUM_BAD_STEPS:
                    raise DecentraError(
                        f"{num_bad} steps in a row were not finite; join again; train.lr may be too high"
                    )
                continue
            num_bad, num_steps = 0, num_steps + 1
            loss_mean = (
                found[0] if num_steps == 1 else LOSS_DECAY * loss_mean + (1 - LOSS_DECAY) * found[0]
            )
            sent_E += found[1].cpu()
            swarm.loss, swarm.expert_tokens = (
                loss_mean,
                dict(enumerate((sent_E // manifest.model.num_layers).tolist())),
            )
            swarm.step(batch_BT1[:, 1:].numel())
            say(num_steps, loss_mean)
            if texts:
                swarm.measure(judge)
    if texts:
        swarm.measure(judge)
    return swarm
