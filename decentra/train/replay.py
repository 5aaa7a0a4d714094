"""Limits forgetting by keeping a fine-tuned model close to the initial model on sampled text.

The initial model is the base model, together with the trained adapter if the run continues one.
Before training, a peer samples from it: answers to general questions, and continuations of one-word
prompts (`OPENINGS`). Every third step then adds the KL divergence from that model on one sample to
the loss (self-generated replay, arXiv 2605.26097). The prompts do not depend on any peer's data.
The samples are cached in a file, because generating them is slow for a large model.

Shapes: T tokens in a sample, N generated tokens, V vocabulary size, K top tokens of that model.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
lazy from accelerate import Accelerator

from decentra.config.prompt_format import PromptFormat
from decentra.data.questions import GENERAL_QUESTIONS
from decentra.errors import ConfigError, IntegrityError
from decentra.ids import compute_digest
from decentra.models.generate import generate_batch
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE
from decentra.runtime import activity
from decentra.runtime.ranks import Ranks
from decentra.storage.files import Folder
from decentra.storage.tensor_file import encode_tensors, open_tensors
from decentra.train.rows.encoding import RowEncoder
from decentra.train.rows.prompts import render_prompt, run_within_limits
lazy from decentra.models.hf.types import Model

PERIOD_STEPS = 3
NUM_SAMPLED_TOKENS = 40
NUM_TOP_TOKENS = 64  # K; the remaining tokens are merged into one bucket
MIN_PROBABILITY = 1e-6  # minimum for the merged bucket; smaller values are fp32 rounding noise
# One-word prompts for prose in several languages and for code. A chat model also answers an equal
# number of general questions.
OPENINGS = (
    *("The", "In", "When", "She", "He", "We", "It", "After", "One", "Many", "There", "Scientists"),
    *("Why", "If", "Last", "My", "Der", "Die", "La", "El", "Le", "Il", "def", "import"),
)


@dataclass(frozen=True)
class _Sample:
    """A sampled text, with the initial model's top-K predictions at each generated position."""

    tokens_T: Tensor
    top_tokens_NK: Tensor
    base_log_probs_NK: Tensor


class Replay:
    """Samples text from the initial model, and regularises training towards its predictions.

    Args:
        model: A causal language model. The first call of `sample` uses its current weights.
        encoder: Tokenizes the prompts in the same way as the training data.
        seed: The seed for sampling.
        folder: The directory that caches the samples across restarts. It must be specific to the
            initial model and its precision.
    """

    def __init__(
        self, model: Model, encoder: RowEncoder, seed: int, folder: Path | None = None
    ) -> None:
        self._folder = folder
        self._model = model
        self._encoder = encoder
        self._seed = seed
        self._samples: list[_Sample] | None = None

    def sample(self, accelerator: Accelerator) -> None:
        """Loads or generates the samples on the first call. Call it on every rank before training.

        Raises:
            IntegrityError: The chat template or the tokenizer exceeds its resource limits.
        """
        if self._samples is not None:
            return
        requested = run_within_limits(self._encode_prompts)
        batches = [list(filter(self._is_readable, prompts)) for prompts in requested]
        path = self._cache_path(batches, accelerator)
        self._samples = [] if path is None else _read_samples(path, self._model.device)
        if Ranks.connect().is_true_on_any(not self._samples):  # a sharded model needs all ranks
            self._samples = self._draw(batches, accelerator)
            if path is not None:
                _write_samples(path, self._samples)
        num_prompts = sum(map(len, requested))
        if num_left_out := num_prompts - len(self._samples):
            activity.print_line(
                f"replay skips {num_left_out} prompts that exceed max_length, do not fit the chat "
                "template or give non-finite outputs, so the model may forget more"
            )

    def add_gradient(self, accelerator: Accelerator, step: int, peer_seed: int) -> None:
        """Accumulates the gradient of one sample's KL divergence, once every `PERIOD_STEPS` steps.

        `step` is zero-based. `peer_seed` makes each peer start at a different sample.
        """
        period, phase = divmod(step + peer_seed, PERIOD_STEPS)
        if phase or not self._samples:
            return
        sample = self._samples[period % len(self._samples)]
        self._model.train()
        with accelerator.autocast():
            log_probs_NV = self._predict(sample.tokens_T, len(sample.top_tokens_NK))
        log_probs_NK = log_probs_NV.gather(1, sample.top_tokens_NK)
        accelerator.backward(divergence(sample.base_log_probs_NK, log_probs_NK))

    def _cache_path(self, batches: list[list[list[int]]], accelerator: Accelerator) -> Path | None:
        """Returns the cache file's path, named by a hash of the inputs that affect the samples."""
        if self._folder is None:
            return None
        dtypes = sorted({str(parameter.dtype) for parameter in self._model.parameters()})
        arithmetic = (accelerator.device.type, accelerator.mixed_precision, dtypes)
        inputs = (batches, self._seed, NUM_SAMPLED_TOKENS, NUM_TOP_TOKENS, arithmetic)
        return self._folder / f"{compute_digest(repr(inputs).encode())[:16]}.safetensors"

    @activity.step("sampling texts from the initial model to reduce forgetting")
    @torch.no_grad()
    def _draw(self, batches: list[list[list[int]]], accelerator: Accelerator) -> list[_Sample]:
        samples = []
        num_prompts = sum(map(len, batches))
        self._model.eval()  # each training step sets the mode again
        with torch.random.fork_rng(devices=[]), accelerator.autocast():
            torch.manual_seed(self._seed)
            for prompts in batches:
                texts = generate_batch(self._model, prompts, NUM_SAMPLED_TOKENS, is_greedy=False)
                for prompt, text in zip(prompts, texts, strict=True):
                    sample = self._record(prompt, text) if text else None
                    if sample is not None and sample.base_log_probs_NK.isfinite().all():
                        samples.append(sample)
                    activity.set_progress(f"{len(samples)} of {num_prompts}")
        random.Random(self._seed).shuffle(samples)
        return samples

    def _encode_prompts(self) -> list[list[list[int]]]:
        """Returns a batch of openings, and a batch of questions if there is a chat template."""
        encoder = self._encoder
        batches = [[encoder.encode_prefix(text, is_chat=False) for text in OPENINGS]]
        if encoder.tokenizer.chat_template not in (None, PLAIN_TEMPLATE):
            questions = random.Random(self._seed).sample(GENERAL_QUESTIONS, len(OPENINGS))
            batches.append([self._encode_question(question) for question in questions])
        return batches

    def _encode_question(self, question: str) -> list[int]:
        chat = [{"role": "user", "content": question}]
        try:
            text = render_prompt(self._encoder, PromptFormat("chat", has_reasoning=True), chat)
        except ConfigError:  # the template may require more input, such as a system prompt
            return []
        return self._encoder.encode_prefix(text, is_chat=True)

    def _is_readable(self, prompt: Sequence[int]) -> bool:
        """Returns whether a prompt is non-empty, within the vocabulary, and short enough.

        A sample must not exceed `max_length`, because the memory estimate assumes that length.
        """
        encoder = self._encoder
        fits = encoder.max_length is None or len(prompt) + NUM_SAMPLED_TOKENS <= encoder.max_length
        has_embeddings = encoder.vocab_size is None or max(prompt, default=0) < encoder.vocab_size
        return bool(prompt) and fits and has_embeddings

    def _record(self, prompt: list[int], text: list[int]) -> _Sample:
        tokens_T = torch.tensor(prompt + text, device=self._model.device)
        log_probs_NV = self._predict(tokens_T, len(text))
        top_k = log_probs_NV.topk(min(NUM_TOP_TOKENS, log_probs_NV.shape[1]))
        return _Sample(tokens_T, top_k.indices, top_k.values)

    def _predict(self, tokens_T: Tensor, num_sampled: int) -> Tensor:
        """Returns the log-probabilities at the generated positions, fp32 [N, V]."""
        logits_1TV: Tensor = self._model(input_ids=tokens_T[None, :-1], use_cache=False).logits
        return logits_1TV[0, -num_sampled:].float().log_softmax(dim=1)


def _write_samples(path: Path, samples: Sequence[_Sample]) -> None:
    """Writes the samples to a file in fp32, which is exact for token ids up to 16 million."""
    tensors = {}
    for number, sample in enumerate(samples):
        tensors[f"{number}.tokens"] = sample.tokens_T
        tensors[f"{number}.likeliest"] = sample.top_tokens_NK
        tensors[f"{number}.log_probs"] = sample.base_log_probs_NK
    shapes = {name: tensor.shape for name, tensor in tensors.items()}
    parts = encode_tensors(shapes, tensors.values(), {"num_samples": str(len(samples))})
    try:
        Folder(path.parent).replace(path.name, *parts)
    except (ConfigError, OSError) as error:
        activity.print_line(f"cannot cache the replay samples, so a restart will resample: {error}")


def _read_samples(path: Path, device: torch.device) -> list[_Sample]:
    """Returns the cached samples, or an empty list if the file is missing or corrupt."""
    try:
        file: Any = open_tensors(path)
    except IntegrityError, OSError:
        return []
    with file:
        return [
            _Sample(
                tokens_T=file.get_tensor(f"{number}.tokens").to(device, torch.long),
                top_tokens_NK=file.get_tensor(f"{number}.likeliest").to(device, torch.long),
                base_log_probs_NK=file.get_tensor(f"{number}.log_probs").to(device, copy=True),
            )
            for number in range(int(file.metadata()["num_samples"]))
        ]


def divergence(base_log_probs_NK: Tensor, log_probs_NK: Tensor) -> Tensor:
    """Returns the mean KL(base || model) in nats. Tokens outside the top K form a single bucket."""

    def append_remainder(values_NK: Tensor) -> Tensor:
        others_N1 = 1 - values_NK.exp().sum(dim=1, keepdim=True)
        return torch.cat([values_NK, others_N1.clamp_min(MIN_PROBABILITY).log()], dim=1)

    return torch.nn.functional.kl_div(
        append_remainder(log_probs_NK),
        append_remainder(base_log_probs_NK),
        log_target=True,
        reduction="batchmean",
    )


class ReplayCallback(TrainerCallback):
    """Adds a `Replay` to a trainer. It samples when training begins, in callback order.

    Args:
        replay: The `Replay` for the trainer's model.
        accelerator: The trainer's accelerator.
        position: Maps the trainer's `global_step` to the peer's next step and the peer's seed.
    """

    def __init__(
        self, replay: Replay, accelerator: Accelerator, position: Callable[[int], tuple[int, int]]
    ) -> None:
        self._replay = replay
        self._accelerator = accelerator
        self._position = position

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._replay.sample(self._accelerator)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._replay.add_gradient(self._accelerator, *self._position(state.global_step))
