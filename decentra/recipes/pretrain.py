"""Pretrains a run's model together with its other peers, on windows of text.

`decentra join` runs this. Shapes: B is the batch size, T1 the sequence length plus one.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any

import torch
from torch import nn

from decentra.config import Manifest, PeerConfig
from decentra.data.domains import embedded_domain_names, read_embedded_domain
from decentra.data.tokens import BYTE_TOKENIZER, TOKENIZER_FILE, Tokenizer, Tokens, load_tokenizer
from decentra.data.windows import make_window_sampler
from decentra.doctor.plan import DevicePlan, PlanRequest
from decentra.errors import TrainingError
from decentra.hf.pretrained import build_skeleton, load_model_config
from decentra.hf.tokenizer import check_tokenizer_file
from decentra.ids import PeerId
from decentra.models.evaluate import evaluate
from decentra.models.experts import tokens_per_expert
from decentra.models.optimizer import make_optimizer
from decentra.models.parallel import FollowingDDP
from decentra.recipes.gradients import Backward
from decentra.recipes.micro_batches import MicroBatcher
from decentra.recipes.public_text import PublicText
from decentra.runs import loading
from decentra.runs.cache import model_folder
from decentra.runs.loading import own_device, plan_process
from decentra.runs.peer_state import expected_share_size
from decentra.runs.size_check import check_size
from decentra.runtime import activity
from decentra.swarm.swarm import Swarm

LOSS_DECAY = 0.95  # the decay of the moving average of the training loss
NUM_EVAL_WINDOWS = 16  # the same windows of each held-out text are evaluated every time
MAX_NON_FINITE_STEPS = 5  # in a row; joining again restores the run's weights


def _load_run_tokenizer(manifest: Manifest) -> Tokenizer:
    tokenizer = load_tokenizer(model_folder(manifest.run_id()) / TOKENIZER_FILE)
    check_tokenizer_file(tokenizer.data)
    return BYTE_TOKENIZER if tokenizer.num_tokens == BYTE_TOKENIZER.num_tokens else tokenizer


def plan_request(manifest: Manifest, peer: PeerConfig) -> PlanRequest:
    """Returns what a peer of a pretraining run asks of the device plan.

    Raises:
        IntegrityError: The run's model is not the one that the manifest announces.
    """
    config = load_model_config(model_folder(manifest.run_id()))
    check_size(manifest, config)
    can_checkpoint = build_skeleton(config).supports_gradient_checkpointing
    if manifest.train.elastic:  # its hooks are gone when a layer is computed again
        can_checkpoint = False
    return PlanRequest(
        device=peer.device,
        bits=peer.bits,
        num_experts=expected_share_size(manifest, peer),
        is_checkpointed=None if can_checkpoint else False,
        strategy=peer.strategy,
    )


@activity.step("building the model")
def load_pretraining_model(manifest: Manifest, peer: PeerConfig, plan: DevicePlan) -> Any:
    """Builds the model that a peer trains, and prints the plan.

    Args:
        manifest: A run whose files have been fetched.
        peer: The peer's settings.
        plan: The answer to `plan_request`.

    Returns:
        The model. From scratch it has the run's initial weights, otherwise zeros. `Swarm` then
        loads the newest weights into it.
    """
    loading.print_plan(manifest, plan)
    if peer.experts is None and peer.num_experts is None:
        loading.print_adoption_notice(manifest, plan.workload)

    folder = model_folder(manifest.run_id())
    model = loading.load_run_model(manifest, folder, plan)
    if plan.workload.is_checkpointed:
        model.activation_checkpointing_enable()
    loading.shard_if_planned(model, manifest, plan)
    return model


def learning_rate(manifest: Manifest, num_steps: int, progress: float) -> float:
    """Returns the inner learning rate for a peer's next step.

    The warm-up follows the peer's own steps, because its optimizer's moments are new. The decay
    follows the progress of the run, so that peers of different speeds share one schedule. A run
    without an end has no decay.

    Args:
        manifest: The run's manifest.
        num_steps: The steps that this peer has made.
        progress: The run's `StopSpec.progress`.
    """
    train = manifest.train
    warmup = min(1.0, (num_steps + 1) / max(1, train.warmup_steps))
    return train.lr * train.lr_factor(progress) * warmup


def optimizer_for(model: nn.Module, manifest: Manifest) -> torch.optim.Optimizer:
    """Returns the run's inner optimizer. It frees the gradients in each step."""
    is_orthogonal = manifest.outer.rule == "orthogonal"
    optimizer = make_optimizer(model, manifest.train, is_orthogonal=is_orthogonal)
    # This hook runs before the swarm's, whose exchange reuses the memory of the gradients.
    optimizer.register_step_post_hook(lambda *_: optimizer.zero_grad())
    return optimizer


def optimizer_step(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Makes an optimizer step with this learning rate."""
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.step()


class _LocalText:
    """The peer's own text and the embedded domains, with the interface of `PublicText`."""

    def __init__(self, manifest: Manifest, config: PeerConfig, tokenizer: Tokenizer) -> None:
        # Each process draws its own order, so neither ranks nor restarts read the same text.
        order = PeerId(os.urandom(8).hex())
        self._sampler = make_window_sampler(manifest, config, order, tokenizer)
        data = manifest.data
        names = [name for name in data.domains if name in embedded_domain_names()]
        self.held_out = [
            tokenizer.encode(read_embedded_domain(name, data).held_out) for name in names
        ]

    def batches(self, _swarm: Swarm, batch_size: int) -> Iterator[torch.Tensor]:
        return map(self._sampler.next_batch, repeat(batch_size))


def _open_text(
    manifest: Manifest, config: PeerConfig, tokenizer: Tokenizer
) -> _LocalText | PublicText:
    if manifest.dataset is None or config.data:
        return _LocalText(manifest, config, tokenizer)
    return PublicText(manifest.dataset, config.dataset, tokenizer, manifest.data.seq_len)


class _HeldOutLoss:
    """Evaluates a model on held-out texts."""

    def __init__(
        self, model: nn.Module, texts: Sequence[Tokens], seq_len: int, batcher: MicroBatcher
    ) -> None:
        self._model = model
        self._batcher = batcher
        self._seq_len = seq_len
        self._texts = texts

    @property
    def has_texts(self) -> bool:
        return bool(self._texts)

    @activity.step("evaluating on held-out text")
    def __call__(self) -> float:
        losses = []
        for text in self._texts:
            loss = evaluate(self._model, text, self._seq_len, self._batcher.size, NUM_EVAL_WINDOWS)
            losses.append(loss)
        return sum(losses) / len(losses)


class _LossTracker:
    """Counts the steps, and keeps a moving average of their losses."""

    def __init__(self) -> None:
        self.num_steps = 0
        self.mean_loss = math.nan
        self._num_non_finite = 0

    def add(self, loss: float) -> None:
        self._num_non_finite = 0
        self.num_steps += 1
        if self.num_steps == 1:
            self.mean_loss = loss
        else:
            self.mean_loss = LOSS_DECAY * self.mean_loss + (1 - LOSS_DECAY) * loss

    def add_non_finite(self) -> None:
        self._num_non_finite += 1
        if self._num_non_finite >= MAX_NON_FINITE_STEPS:
            raise TrainingError(
                f"{self._num_non_finite} steps in a row were not finite; "
                "join again; train.lr may be too high"
            )


def train(
    manifest: Manifest,
    config: PeerConfig,
    join: Callable[[nn.Module, torch.optim.Optimizer], Swarm],
    on_step: Callable[[int, float], None] = lambda _step, _loss: None,
) -> Swarm:
    """Trains until the run is over, all peers are done, or `swarm.stop` is called.

    Args:
        manifest: The run, whose files have been fetched.
        config: This peer's settings.
        join: Returns the `Swarm` for a model and its optimizer.
        on_step: Is called after each step with the number of steps and the smoothed loss.

    Raises:
        ConfigError: The model does not fit this machine, or a setting is wrong.
        DataError: The peer's text cannot be used.
        TrainingError: The loss is no longer finite.
    """
    torch.set_num_threads(config.threads)
    plan = plan_process(manifest, plan_request(manifest, config))
    device = own_device(plan)
    tokenizer = _load_run_tokenizer(manifest)
    source = _open_text(manifest, config, tokenizer)
    model = load_pretraining_model(manifest, config, plan).train()
    optimizer = optimizer_for(model, manifest)
    batcher = MicroBatcher(plan.micro_batch_size, device, plan.num_ranks)
    replicated = FollowingDDP(model, device) if plan.strategy == "ddp" else model
    backward = Backward(replicated, manifest.train, batcher, plan.precision)
    held_out_loss = _HeldOutLoss(model, source.held_out, manifest.data.seq_len, batcher)
    initial_held_out_loss = None
    if held_out_loss.has_texts and not manifest.model.is_pretrained:
        initial_held_out_loss = held_out_loss()

    tracker = _LossTracker()
    with join(model, optimizer) as swarm:
        swarm.initial_held_out_loss = initial_held_out_loss
        batches = source.batches(swarm, manifest.train.batch_size)
        for batch_BT1 in swarm.batches(batches, config.max_steps):
            progress = swarm.metrics().get("swarm/progress", 0.0)
            lr = learning_rate(manifest, tracker.num_steps, progress)
            loss = backward(batch_BT1.to(device))
            if loss is None:
                tracker.add_non_finite()
                continue
            tracker.add(loss)
            swarm.loss = tracker.mean_loss
            tokens_E = [plan.num_ranks * count for count in tokens_per_expert(model)]
            swarm.expert_tokens = dict(enumerate(tokens_E))
            optimizer_step(optimizer, lr)  # the swarm exchanges weights in a hook after the step
            on_step(tracker.num_steps, tracker.mean_loss)
            if held_out_loss.has_texts:
                swarm.evaluate(held_out_loss)
    if held_out_loss.has_texts:
        swarm.evaluate(held_out_loss)
    return swarm
