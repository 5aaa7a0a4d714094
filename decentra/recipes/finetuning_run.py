"""A fine-tuning run as its peers get it: the pretrained model, its tokenizer, and arguments for
``trl.SFTConfig``.
"""

from __future__ import annotations

import heapq
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from decentra.auth.invite import is_invite
from decentra.config import Manifest, RunKind
from decentra.doctor.forecast import (
    SFT_BATCH_SIZE,
    SFT_MAX_LENGTH,
    Workload,
    activation_bytes,
    usual_workload,
)
from decentra.doctor.machine import free_memory_bytes
from decentra.errors import ConfigError, IntegrityError
from decentra.hf.hub import folder_of, weights_folder
from decentra.hf.pretrained import (
    adapter_config_of,
    config_of,
    generation_config_of,
    load_model,
    precision,
    try_adapter,
    with_adapter,
    with_random_values,
)
from decentra.hf.result import FROZEN
from decentra.hf.tokenizer import PLAIN_TEMPLATE, Chat, differences, load_tokenizer, try_template
from decentra.ids import digest_of
from decentra.models.adapters import add_adapters
from decentra.models.building import replace_experts
from decentra.models.frozen import Storage
from decentra.runs import loading
from decentra.runs.cache import fetched_model, missing_files, model_folder
from decentra.runs.run_dir import read_invite
from decentra.runs.sft_arguments import check_arguments
from decentra.runs.size_check import check_size, max_adapter_parameters, max_weights_bytes

ACTIVATIONS_SHARE = 0.25  # activations above this share of free memory are checkpointed
NUM_LONGEST_ROWS = 16  # by characters; their tokens are counted
MAX_SCANNED_ROWS = 20_000  # among more rows, one is taken to have the full length
NO_END = 1_000_000_000  # steps: the run ends the training
# rows from which on some are kept back, rows to choose from, most that are kept
LEAST_ROWS, LOOKED_AT_ROWS, KEPT_ROWS = 200, 2000, 50


@dataclass(frozen=True)
class Run:
    """A run that fine-tunes, see `fetch_run`.

    Attributes:
        folder: The model's small files.
        manifest: The run's rules.
        invite: Leads to the model's weights, where the host has them.
        trust_tokenizer: Use the run's tokenizer and chat template where they are not the Hub's.
    """

    folder: Path
    manifest: Manifest
    invite: str = ""
    trust_tokenizer: bool = False

    def model(
        self, bits: int | None = None, workload: Workload | None = None, **arguments: Any
    ) -> Any:
        """Returns the model to train, and prints the memory that training it takes.

        `decentra.Swarm` gives it the run's newest weights, and of a mixture leaves only this
        peer's experts trainable. With an adapter, `save_pretrained` writes one that PEFT loads.

        Args:
            bits: Of frozen weights: 32, 16, 4, or for experts also 8. Default: as many as fit.
            workload: From `workload`. Default: the run's share, batch size and length.
            **arguments: For `from_pretrained`, such as `attn_implementation`.

        Raises:
            ConfigError: The model does not fit this machine. Nothing of it was fetched then.
            IntegrityError: The model is not the one that the run announces.
        """
        check_size(self.manifest, config_of(self._source))
        workload = workload or self.workload(None, self.arguments(None, {}))
        device = loading.default_device()
        if self.manifest.kind is RunKind.FINETUNE_EXPERTS:
            workload = loading.plan(self.manifest, workload, device, bits)
            model = self._mixture(workload, device, arguments)
            model.generation_config = generation_config_of(self.folder) or model.generation_config
            return model
        if not arguments.keys() & {"quantization_config", "dtype"}:
            workload = loading.plan(self.manifest, workload, device, bits)
            arguments = precision(workload.bits) | arguments
        self._fetch_weights()
        if self.manifest.is_adapter:
            return self.adapted(load_model(self._source, **arguments))
        model = with_random_values(config_of(self.folder))
        if (self.folder / FROZEN).is_file():
            model.load_state_dict(safetensors.torch.load_file(self.folder / FROZEN), strict=False)
        return model

    @property
    def _source(self) -> Path | str:
        """Where the model that this peer builds has its configuration and its frozen weights."""
        return (self.manifest.hub if self.manifest.is_adapter else None) or self.folder

    def _mixture(self, workload: Workload, device: torch.device, arguments: dict[str, Any]) -> Any:
        if "quantization_config" in arguments:
            raise ConfigError("quantization_config would leave out the experts: give bits instead")
        self._fetch_weights()
        storage = loading.storage_of(workload, self.folder)
        trains_dense = self.manifest.model.size.logged_dense and not self.manifest.is_adapter
        dtype = torch.float32 if trains_dense else loading.compute_dtype(device)
        arguments = {"device": device, "dtype": dtype} | arguments
        if not self.manifest.is_adapter:
            return loading.build_for_whole_weights(self.folder, storage, **arguments)
        base = weights_folder(self._source)
        model = loading.load_base(base, storage, **arguments)
        add_adapters(model, self._adapter_config(), max_adapter_parameters(self.manifest))
        return model

    def adapted(self, model: Any) -> Any:
        """Returns the run's adapter on its base model, which you loaded yourself.

        Raises:
            ConfigError: The run has no adapter.
        """
        if not self.manifest.is_adapter:
            raise ConfigError(f"run '{self.manifest.name}' trains whole weights: take model()")
        if self.manifest.kind is not RunKind.FINETUNE_EXPERTS:
            return with_adapter(model, self._adapter_config())
        replace_experts(model, Storage(bits=8 * model.dtype.itemsize))
        add_adapters(model, self._adapter_config(), max_adapter_parameters(self.manifest))
        return model

    def _adapter_config(self) -> Any:
        config = adapter_config_of(self.folder / "adapter")
        if config.peft_type != "LORA":
            raise IntegrityError(
                f"run '{self.manifest.name}': expected a LoRA adapter, got {config.peft_type}"
            )
        try_adapter(config_of(self._source), config, max_adapter_parameters(self.manifest))
        if self.manifest.kind is RunKind.FINETUNE_EXPERTS:  # for dense models PEFT fills these in
            name, _, revision = (self.manifest.hub or "").partition("@")
            config.base_model_name_or_path = name or str(self.folder)
            config.revision = revision or None
        return config

    def workload(
        self, rows: Any, arguments: Mapping[str, Any], num_experts: int | None = None
    ) -> Workload:
        """Returns how this peer trains, from which its memory follows.

        Args:
            rows: Its data set; None: rows of full length.
            arguments: From `arguments`.
            num_experts: Its share of the experts; default: the run's.
        """
        length = arguments.get("max_length", SFT_MAX_LENGTH)
        if rows is not None and len(rows) <= MAX_SCANNED_ROWS and not arguments.get("packing"):
            longest = self._longest_row_tokens(rows)
            length = min(length or longest, longest)
        batch_size = arguments.get("per_device_train_batch_size", SFT_BATCH_SIZE)
        keys = ("activation_checkpointing", "gradient_checkpointing")
        return replace(
            usual_workload(self.manifest),
            num_experts=num_experts or self.manifest.experts_per_peer,
            step_tokens=batch_size * (length or SFT_MAX_LENGTH),
            is_checkpointed=any(arguments.get(key) for key in keys),
        )

    def _longest_row_tokens(self, rows: Any) -> int:
        """An estimate: the keys and quotes of JSON stand in for the marks of the chat template."""
        texts = (json.dumps(row, ensure_ascii=False, default=str) for row in rows)
        longest = heapq.nlargest(NUM_LONGEST_ROWS, texts, key=len)
        return max(map(len, self.tokenizer()(longest, verbose=False).input_ids))

    def _fetch_weights(self) -> None:
        """Fetches the model's frozen weights from the host or the Hub."""
        if missing_files(self.manifest, self.folder):
            fetch(self.invite, "--weights")
        weights_folder(self._source, max_weights_bytes(self.manifest))

    def tokenizer(self, rows: Any = None) -> Any:
        """Returns the model's tokenizer with its chat template: of a model on the Hub, the Hub's.

        Args:
            rows: This peer's data set. The template is tried on its chats, under limits.

        Raises:
            ConfigError: The run has another one than the Hub, and `trust_tokenizer` is not set.
            IntegrityError: The tokenizer or the template exceeds the limits.
        """
        if rows is not None and "text" not in rows.column_names:
            try_template(self._tokenizer, _chats_in(rows), len(rows))
        return self._tokenizer

    def tokenizer_warning(self) -> str:
        """Says how the run's tokenizer differs from that on the Hub; empty if it does not."""
        if self._hub_folder is None:
            return ""
        names = differences(self.folder, self._hub_folder)
        if not names:
            return ""
        return (
            f"run '{self.manifest.name}' has another tokenizer or chat template than "
            f"{self.manifest.hub}: see {', '.join(names)} in {self.folder}. These files read your "
            "rows, and can be made so that the organiser reads your text from what you send"
        )

    @cached_property
    def _hub_folder(self) -> Path | None:
        hub = self.manifest.hub
        return None if hub is None else folder_of(hub, with_weights=False)[0]

    @cached_property
    def _tokenizer(self) -> Any:
        warning = self.tokenizer_warning()
        if warning and not self.trust_tokenizer:
            raise ConfigError(
                f"{warning}. If you trust the organiser, give 'join' the option "
                "--trust-tokenizer, or fetch_run the argument trust_tokenizer=True"
            )
        if warning or self._hub_folder is None:
            return load_tokenizer(self.folder)
        tokenizer = load_tokenizer(self._hub_folder)
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
        return tokenizer

    def arguments(self, rows: Any, own: Mapping[str, Any]) -> dict[str, Any]:
        """For SFTConfig: the run's, over them this peer's ``own``. Without a number of steps the
        run ends the training. Raises ConfigError.
        """
        check_arguments(own)
        is_cuda = torch.cuda.is_available()
        found: dict[str, Any] = {
            "output_dir": str(self.folder.with_name("training")),
            "save_strategy": "no",
            "report_to": "none",
            "bf16": is_cuda and torch.cuda.is_bf16_supported(),
            "dataloader_pin_memory": is_cuda,
            # long texts are cut into windows, chats are not
            "packing": rows is not None and "text" in rows.column_names,
            "packing_strategy": "wrapped",
            "prediction_loss_only": True,  # logits of rows that are kept back would fill the memory
            **(self.manifest.sft or {}),
            **own,
        }
        found.setdefault("per_device_eval_batch_size", found.get("per_device_train_batch_size", 8))
        if not own.keys() & {"activation_checkpointing", "gradient_checkpointing"}:
            # It saves memory, of which a GPU has less, and costs a third more time.
            needed_bytes = activation_bytes(self.manifest, self.workload(rows, found))
            is_much = needed_bytes > ACTIVATIONS_SHARE * free_memory_bytes()
            found["activation_checkpointing"] = is_cuda or is_much
        if rows is not None and "max_steps" not in own and "num_train_epochs" not in own:
            if not str(found.get("lr_scheduler_type", "")).startswith("constant"):
                raise ConfigError(
                    f"lr_scheduler_type={found['lr_scheduler_type']} needs an end: give --max-steps, or --sft num_train_epochs=3"
                )
            found["max_steps"] = NO_END
        return found


def _chats_in(rows: Any) -> Iterator[Chat]:
    """Yields each list of messages that TRL gives to the chat template."""
    for row in rows:
        chats = [row.get("messages"), row.get("prompt")]
        if isinstance(row.get("prompt"), list) and isinstance(row.get("completion"), list):
            chats.append(row["prompt"] + row["completion"])
        yield from (chat for chat in chats if isinstance(chat, list) and chat)


def hold_out(rows: Any) -> tuple[Any, Any]:
    """Rows to train on, and some to measure the shared model with; None for few rows. A hash of
    their content chooses, so a restart keeps the same.
    """
    if len(rows) < LEAST_ROWS:
        return rows, None
    some = rows.select(range(min(len(rows), LOOKED_AT_ROWS)))
    hashed = sorted(
        (digest_of(json.dumps(row, sort_keys=True, default=str).encode()), at)
        for at, row in enumerate(some)
    )
    kept = {at for _, at in hashed[: min(KEPT_ROWS, len(rows) // 20)]}
    return rows.select([at for at in range(len(rows)) if at not in kept]), rows.select(sorted(kept))


def warn_of_long_rows(rows: Any, trainer: Any) -> None:
    """Say how many chats are longer than this peer trains on. Texts are cut into windows."""
    most, prepared = trainer.args.max_length, trainer.train_dataset
    if most is None or "text" in rows.column_names:
        return
    num_cut, num_left_out = (
        sum(len(one) >= most for one in prepared["input_ids"]),
        len(rows) - len(prepared),
    )
    if num_cut + num_left_out:
        left_out = (
            f", and {num_left_out} are left out, since nothing of the answer remains"
            if num_left_out
            else ""
        )
        print(
            f"{num_cut} of {len(rows)} rows are cut after {most} tokens{left_out} (--sft max_length={2 * most} needs more memory)",
            file=sys.stderr,
        )


def fetch_run(invite: str | Path, *, trust_tokenizer: bool = False) -> Run:
    """Returns the run that an invite leads to.

    Its pretrained model comes when it is asked for: from the Hugging Face Hub, or else the host.

    Args:
        invite: The line that `decentra host` printed, or a file with it.
        trust_tokenizer: Use the run's tokenizer and chat template where they are not the Hub's.

    Raises:
        ConfigError: The run cannot be fetched, or does not fine-tune.
    """
    invite = os.fspath(invite)
    run = read_invite(invite).run_id
    if (manifest := fetched_model(run)) is None:
        fetch(invite)
        manifest = fetched_model(run)
    assert manifest is not None
    if not manifest.kind.is_finetuning:
        raise ConfigError(
            f"run '{manifest.name}' does not fine-tune a pretrained model: take part with "
            "'decentra join', or put decentra.Swarm(INVITE, model, optimizer) around your own loop"
        )
    return Run(model_folder(run), manifest, invite, trust_tokenizer)


def fetch(invite: str, *options: str) -> None:
    """In another process: gRPC and DataLoaders do not mix. Raises ConfigError."""
    is_secret = is_invite(invite)  # other users of the machine can read the arguments of a process
    command = [
        sys.executable,
        "-P",
        "-m",
        "decentra.cli.main",
        "fetch-model",
        "/dev/stdin" if is_secret else invite,
        *options,
    ]
    if subprocess.run(
        command, input=invite if is_secret else "", text=True, stdout=subprocess.DEVNULL
    ).returncode:
        raise ConfigError("the run's model could not be fetched; the line above says why")
