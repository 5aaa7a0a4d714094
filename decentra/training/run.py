"""A fine-tuning run as its members get it: the pretrained model, its tokenizer, and arguments for
``trl.SFTConfig``.
"""

from __future__ import annotations

import difflib
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from decentra.config import Manifest
from decentra.doctor.machine import bits_that_fit
from decentra.errors import ConfigError
from decentra.hf.pretrained import (
    ADAPTER,
    config_of,
    load_model,
    num_parameters,
    precision,
    with_adapter,
    with_random_values,
)
from decentra.hf.result import FROZEN
from decentra.ids import digest_of
from decentra.invite import is_invite
from decentra.runs.rundir import read_invite
from decentra.training.folder import fetched_model, model_folder

NO_END = 1_000_000_000  # steps: the run ends the training
# rows from which on some are kept back, rows to choose from, most that are kept
LEAST_ROWS, LOOKED_AT_ROWS, KEPT_ROWS = 200, 2000, 50


@dataclass(frozen=True)
class Run:
    """``folder``: the model's small files. ``invite``: leads to its weights, where the host has
    them.
    """

    folder: Path
    manifest: Manifest
    invite: str = ""

    def model(self, bits: int | None = None, **arguments: Any) -> Any:
        """The model to train; ``decentra.Swarm`` gives it the run's newest weights.

        ``bits``: 32, 16 or 4 of each frozen weight; default: as many as fit into this machine's
        memory. ``arguments``: of ``from_pretrained``, such as ``attn_implementation``. Raises
        ConfigError for a model that does not fit, before anything of it is fetched.
        """
        if ADAPTER not in self.manifest.files:
            self._fetch_weights()
            model = with_random_values(config_of(self.folder))
            if (self.folder / FROZEN).is_file():
                model.load_state_dict(
                    safetensors.torch.load_file(self.folder / FROZEN), strict=False
                )
            return model
        if not arguments.keys() & {"quantization_config", "dtype"}:
            bits, why = bits_that_fit(*num_parameters(config_of(self.folder)), bits)
            print(why, file=sys.stderr, flush=True)
            arguments = precision(bits) | arguments
        self._fetch_weights()
        return self.adapted(load_model(self.manifest.hub or self.folder, **arguments))

    def adapted(self, model: Any) -> Any:
        """The run's adapter on its base model, which you loaded yourself, in any precision."""
        from peft import PeftConfig

        if ADAPTER not in self.manifest.files:
            raise ConfigError(
                f"run '{self.manifest.name}' trains all weights: take the model itself"
            )
        return with_adapter(model, PeftConfig.from_pretrained(str(self.folder / "adapter")))

    def _fetch_weights(self) -> None:
        """Those that the host has."""
        if not all((self.folder / name).is_file() for name in self.manifest.files):
            fetch(self.invite, "--weights")

    def tokenizer(self) -> Any:
        """The model's own, with its chat template."""
        return load_tokenizer(self.folder)

    def arguments(self, rows: Any, own: Mapping[str, Any]) -> dict[str, Any]:
        """For SFTConfig: the run's, over them this member's ``own``. Without a number of steps the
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
            # saves memory, of which a GPU has less, and costs time; it was called
            # gradient_checkpointing
            **({} if "gradient_checkpointing" in own else {"activation_checkpointing": is_cuda}),
            # long texts are cut into windows, chats are not
            "packing": "text" in rows.column_names,
            "packing_strategy": "wrapped",
            "prediction_loss_only": True,  # logits of rows that are kept back would fill the memory
            **(self.manifest.sft or {}),
            **own,
        }
        found.setdefault("per_device_eval_batch_size", found.get("per_device_train_batch_size", 8))
        if "max_steps" not in own and "num_train_epochs" not in own:
            if not str(found.get("lr_scheduler_type", "")).startswith("constant"):
                raise ConfigError(
                    f"lr_scheduler_type={found['lr_scheduler_type']} needs an end: give --max-steps, or --sft num_train_epochs=3"
                )
            found["max_steps"] = NO_END
        return found


def keep_back(rows: Any) -> tuple[Any, Any]:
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
    """Say how many chats are longer than this member trains on. Texts are cut into windows."""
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


def check_arguments(arguments: Mapping[str, Any]) -> None:
    """Names, and numbers where SFTConfig has numbers. Raises ConfigError."""
    from transformers import SchedulerType
    from trl import SFTConfig

    known: dict[str, Any] = {field.name: field.default for field in fields(SFTConfig)}
    for name, value in arguments.items():
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            raise ConfigError(
                f"--sft {name}: trl.SFTConfig has no such argument"
                + (f"; did you mean {near[0]}?" if near else "")
            )
        default = known[name]
        if (
            isinstance(default, int | float)
            and value is not None
            and (not isinstance(value, int | float) or default > 0 > value)
        ):
            raise ConfigError(
                f"--sft {name}: expected a number such as {default}, got {str(value)[:80]!r}"
            )
        if name == "lr_scheduler_type" and value not in set(SchedulerType):
            raise ConfigError(
                f"--sft {name}: expected one of {', '.join(SchedulerType)}, got {str(value)[:80]!r}"
            )


def load_tokenizer(folder: Path) -> Any:
    """Raises ConfigError."""
    from transformers import AutoTokenizer

    try:
        return AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    except (OSError, ValueError, KeyError, ImportError) as error:
        raise ConfigError(
            f"{folder}: transformers cannot load this model's tokenizer: {str(error).strip()[:500]}"
        ) from None


def fetch_run(invite: str | Path) -> Run:
    """The run that an invite leads to. Its pretrained model comes when it is asked for: from the
    Hugging Face Hub, or else from the host. Raises ConfigError.

    ``invite``: the line that ``decentra host`` printed, or a file with it.
    """
    invite = os.fspath(invite)
    run = read_invite(invite).run_id
    if (manifest := fetched_model(run)) is None:
        fetch(invite)
        manifest = fetched_model(run)
    assert manifest is not None
    if manifest.sft is None:
        raise ConfigError(
            f"members of run '{manifest.name}' bring their own models: put decentra.Swarm(INVITE, model, optimizer) around your loop"
        )
    return Run(model_folder(run), manifest, invite)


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
