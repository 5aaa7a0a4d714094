"""A recipe run as a peer's script sees it: a model, a tokenizer and arguments for TRL."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from decentra.config import ColumnMap, Manifest, RunKind
from decentra.config.peer import NO_EVAL_DATA
from decentra.config.sft import SFT_BATCH_SIZE, SFT_MAX_LENGTH
from decentra.data.rows import check_is_one_split
from decentra.devices.plan import DevicePlan, PlanRequest, Precision, Strategy, precision_of
from decentra.devices.survey import read_machine
from decentra.errors import ConfigError
from decentra.hub.auxiliary_files import files_to_fetch, small_files_to_fetch
from decentra.hub.download import download_weights, resolve_model
from decentra.models.hf.architecture import limit_length
from decentra.models.hf.pretrained import build_meta_model, load_model_config
from decentra.models.hf.tokenizer import (
    PLAIN_TEMPLATE,
    find_tokenizer_differences,
    load_tokenizer,
)
from decentra.protocol.auth.invite import is_invite
from decentra.runs.cache import cached_manifest, missing_files, model_folder, run_state_dir
from decentra.runs.loading import (
    add_run_adapter,
    has_own_precision,
    load_run_model,
    mapping_out_of_memory,
    model_source,
    plan_process,
    print_plan,
)
from decentra.runs.run_dir import RunDir, read_invite
from decentra.runs.sft_arguments import check_arguments
from decentra.runs.size_check import check_size, max_weights_bytes
from decentra.runtime import activity, libraries
from decentra.runtime.ranks import Ranks
from decentra.runtime.system import create_private_dir
from decentra.train.rows.encoding import RowEncoder, make_encoder
from decentra.train.rows.inspection import count_max_tokens, is_prepared
from decentra.train.rows.preparation import (
    PreparedRows,
    check_most_rows_fit,
    prepare_rows,
    with_validation_rows,
)

if TYPE_CHECKING:
    from datasets import Dataset
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

    from decentra.models.hf.types import Model

_BATCH_SIZE = "per_device_train_batch_size"
_ACCUMULATION = "gradient_accumulation_steps"
_CHECKPOINTING_KEYS = ("activation_checkpointing", "gradient_checkpointing")
_STRATEGY_ARGUMENTS: dict[Strategy, dict[str, Any]] = {
    "single": {},
    # The experts of other peers get no gradient.
    "ddp": {"ddp_find_unused_parameters": True, "ddp_broadcast_buffers": False},
    "fsdp": {"fsdp": True},
}


@dataclass(frozen=True)
class Run:
    """A recipe run, as `fetch_run` returns it.

    Attributes:
        folder: The model's small files.
        manifest: The run's rules.
        invite: Leads to the model's weights, if the host has them.
        trust_tokenizer: Use the run's tokenizer and chat template even if the Hub's differ.
    """

    folder: Path
    manifest: Manifest
    invite: str = ""
    trust_tokenizer: bool = False

    # ------------------------------------------------------------ the model

    @activity.step("loading the model")
    def model(
        self, bits: int | None = None, plan: DevicePlan | None = None, **arguments: Any
    ) -> Model:
        """Returns the model to train, and prints the memory that training it takes.

        `decentra.Swarm` loads the run's newest weights into it. Of a mixture, it leaves only this
        peer's experts trainable. With an adapter, `save_pretrained` writes one that PEFT loads.

        Args:
            bits: The precision of frozen weights: 32, 16, 4, or for experts also 8. Default: the
                highest that fits. A plan has its own.
            plan: From `plan`. Default: one for the run's share, batch size and length.
            **arguments: Arguments of `from_pretrained`, such as `attn_implementation`.

        Raises:
            ConfigError: The model does not fit this machine. No weights were fetched then.
            OutOfMemory: It should fit, and does not.
            IntegrityError: The model is not the one that the run announces.
        """
        with libraries.naming_differences(self.manifest.libraries):
            check_size(self.manifest, load_model_config(self._source))
            if plan is None:
                # Weights in a precision of the caller's own are not for the plan to refuse.
                own_bits = 16 if has_own_precision(arguments) else None
                plan = self.plan(None, {}, bits=bits or own_bits)
            if not has_own_precision(arguments):
                print_plan(self.manifest, plan, is_peer=bool(self.invite))
            self._fetch_weights()
            with mapping_out_of_memory(plan):
                return load_run_model(self.manifest, self.folder, plan, **arguments)

    def adapted(self, model: PreTrainedModel) -> Model:
        """Returns a base model that you loaded yourself, with the run's adapter on it.

        Raises:
            ConfigError: The run has no adapter.
        """
        if not self.manifest.is_adapter:
            raise ConfigError(f"run '{self.manifest.name}' trains whole weights: take model()")
        return add_run_adapter(model, self.manifest, self.folder)

    @property
    def _source(self) -> Path | str:
        return model_source(self.manifest, self.folder)

    @activity.step("downloading the model")
    def _fetch_weights(self) -> None:
        """Fetches the model's frozen weights from the host or the Hub."""
        with Ranks.connect().first_rank_first():
            if missing_files(self.manifest, self.folder):
                fetch_in_subprocess(self.invite, "--weights")
            download_weights(self._source, max_weights_bytes(self.manifest))

    # ------------------------------------------------------------ the tokenizer

    @activity.step("loading the tokenizer")
    def tokenizer(self) -> PreTrainedTokenizerBase:
        """Returns the tokenizer with its chat template. For a model on the Hub it is the Hub's.

        Raises:
            ConfigError: The run's tokenizer is not the Hub's, and `trust_tokenizer` is not set.
            IntegrityError: The tokenizer or the template exceeds the limits.
        """
        return self._tokenizer

    def tokenizer_warning(self) -> str:
        """Returns a warning if the run's tokenizer differs from the one on the Hub, else ""."""
        if self._hub_folder is None:
            return ""
        names = find_tokenizer_differences(self.folder, self._hub_folder)
        if not names:
            return ""
        return (
            f"run '{self.manifest.name}' has another tokenizer or chat template than "
            f"{self.manifest.hub}: see {', '.join(names)} in {self.folder}. These files read your "
            "rows, and can be made so that the organiser reads your text from what you send"
        )

    @cached_property
    def _hub_folder(self) -> Path | None:
        if self.manifest.hub is None:
            return None
        folder, _ = resolve_model(self.manifest.hub, with_weights=False)
        return folder

    @cached_property
    def _tokenizer(self) -> PreTrainedTokenizerBase:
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

    # ------------------------------------------------------------ the rows

    @activity.step("preparing the rows")
    def prepare_rows(
        self,
        data: Sequence[str | Path],
        overrides: Mapping[str, Any],
        columns: ColumnMap | None = None,
        eval_data: Sequence[str | Path] = (),
    ) -> PreparedRows:
        """Reads, tokenizes and packs this peer's data, and holds out a part for validation.

        The loss counts only the assistant's turns and completions, with their EOS token, unless
        `assistant_only_loss` is False. Plain text always counts.

        Args:
            data: Files, folders, datasets from `save_to_disk`, or names on the Hugging Face Hub.
            overrides: This peer's arguments for `trl.SFTConfig`, as for `arguments`.
            columns: What the columns of a table mean, unless it has a known format.
            eval_data: Rows to validate on instead, or `["none"]`. None are held out then, as in
                a run that is to learn its rows by heart.

        Raises:
            ConfigError: An argument is invalid.
            DataError: The data cannot be read, no row is usable, or the default length cuts most.
            IntegrityError: The tokenizer or the template exceeds the limits.
        """
        encoder = self.row_encoder(overrides)
        check_is_one_split(eval_data)
        holds_out = not eval_data and not self.manifest.memorise
        prepared = prepare_rows(data, encoder, self.folder, columns, holds_out=holds_out)
        if "max_length" not in {*overrides, *(self.manifest.sft or ())}:
            check_most_rows_fit(prepared.report, encoder)
        if not eval_data or NO_EVAL_DATA in eval_data:
            return prepared
        validation = prepare_rows(eval_data, encoder, self.folder, columns, holds_out=False)
        return with_validation_rows(prepared, validation)

    def row_encoder(self, overrides: Mapping[str, Any]) -> RowEncoder:
        """Returns what `prepare_rows` encodes with, and raises as it does."""
        arguments = self._merge_arguments(None, overrides)
        vocab_size = self.manifest.model.size.vocab_size
        return make_encoder(self.tokenizer(), arguments, self.folder, vocab_size)

    # ------------------------------------------------------------ the training arguments

    def plan(
        self,
        rows: Dataset,
        overrides: Mapping[str, Any],
        *,
        device: str = "auto",
        bits: int | None = None,
        num_experts: int | None = None,
        strategy: Strategy | None = None,
    ) -> DevicePlan:
        """Returns how this process should train on its machine, for `model` and `arguments`.

        Args:
            rows: This peer's prepared rows. Others, or None, are assumed to have the full length.
            overrides: This peer's arguments for `trl.SFTConfig`.
            device: "auto", "cpu", "mps", "cuda" or "cuda:N".
            bits: The precision of frozen weights; default: the highest that fits.
            num_experts: The size of its share of the experts; default: the run's.
            strategy: How the ranks of torchrun hold the model; default: "ddp" where it fits.

        Raises:
            ConfigError: The machine lacks the device, or the model does not fit.
            IntegrityError: The model is not the one that the run announces.
        """
        with libraries.naming_differences(self.manifest.libraries):
            check_size(self.manifest, load_model_config(self._source))
        arguments = self._merge_arguments(rows, overrides)
        length = arguments.get("max_length", SFT_MAX_LENGTH)
        if is_prepared(rows) and not arguments.get("packing"):
            max_row_tokens = count_max_tokens(rows)
            length = min(length or max_row_tokens, max_row_tokens)
        request = PlanRequest(
            device="cpu" if overrides.get("use_cpu") else device,
            bits=bits,
            num_experts=num_experts or None,
            batch_size=arguments.get(_BATCH_SIZE, SFT_BATCH_SIZE),
            length=length or SFT_MAX_LENGTH,
            is_checkpointed=self._required_checkpointing(overrides),
            strategy=strategy,
        )
        return plan_process(self.manifest, request)

    def _required_checkpointing(self, overrides: Mapping[str, Any]) -> bool | None:
        """Returns None if neither the peer nor the model decides."""
        is_wanted = any(overrides.get(key) for key in _CHECKPOINTING_KEYS)
        has_early_exits = self.manifest.model.early_exits
        if is_wanted and has_early_exits:  # their hooks are gone when a layer is computed again
            raise ConfigError("a run with early exits cannot checkpoint activations")
        if has_early_exits or any(key in overrides for key in _CHECKPOINTING_KEYS):
            return is_wanted
        meta_model = build_meta_model(load_model_config(self.folder))
        return None if meta_model.supports_gradient_checkpointing else False

    def arguments(
        self, rows: Dataset, overrides: Mapping[str, Any], plan: DevicePlan | None = None
    ) -> dict[str, Any]:
        """Returns the arguments for `trl.SFTConfig`.

        `num_train_epochs` is the run's budget, or 1 if that is not in epochs.

        Args:
            rows: This peer's dataset, or None if it is not known yet.
            overrides: This peer's arguments. They go before the run's and the defaults.
            plan: From `plan`; it may split the batch. Without one, the batch stays whole, and an
                accelerator checkpoints activations.

        Raises:
            ConfigError: An argument is invalid.
        """
        arguments = self._merge_arguments(rows, overrides)
        if plan is None:
            machine = read_machine("cpu" if overrides.get("use_cpu") else "auto")
            precision = precision_of(machine.accelerators)
            is_checkpointed = (
                precision != "fp32" and self._required_checkpointing(overrides) is None
            )
        else:
            precision = plan.precision
            is_checkpointed = plan.workload.is_checkpointed
            arguments[_BATCH_SIZE] = plan.micro_batch_size
            arguments[_ACCUMULATION] = arguments.get(_ACCUMULATION, 1) * plan.accumulation_steps
            arguments = _STRATEGY_ARGUMENTS[plan.strategy] | arguments
        if not any(key in overrides for key in _CHECKPOINTING_KEYS):
            arguments["activation_checkpointing"] = is_checkpointed
        batch_size = arguments.get(_BATCH_SIZE, SFT_BATCH_SIZE)
        arguments.setdefault("per_device_eval_batch_size", batch_size)
        return _precision_arguments(precision, overrides) | arguments

    def _merge_arguments(self, rows: Dataset, overrides: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the arguments that do not depend on the machine."""
        check_arguments(overrides)
        arguments = {**self._default_arguments(), **(self.manifest.sft or {}), **overrides}
        if self.manifest.stop.epochs is not None and _BATCH_SIZE not in overrides:
            # A peer counts by its steps, so their number must not depend on its devices.
            arguments[_BATCH_SIZE] = math.ceil(self.manifest.batch_size / Ranks.connect().num_ranks)
        if "max_length" in overrides:  # `init` has limited the run's
            arguments = limit_length(load_model_config(self.folder), arguments, SFT_MAX_LENGTH)
        if is_prepared(rows):
            arguments["assistant_only_loss"] = False  # the labels already say what counts
            arguments.setdefault("dataset_kwargs", {"skip_prepare_dataset": True})
        return arguments

    def _default_arguments(self) -> dict[str, Any]:
        return {
            "output_dir": str(self.folder.with_name("training")),
            "num_train_epochs": self.manifest.stop.epochs or 1,
            "save_strategy": "no",
            "report_to": "none",
            "logging_nan_inf_filter": False,  # it would hide that the training diverges
            "prediction_loss_only": True,  # the logits of the held-out rows would fill the memory
        }


def _precision_arguments(precision: Precision, overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the defaults of `SFTConfig` for a device. Only a CPU computes in fp32."""
    has_own_choice = overrides.get("bf16") or overrides.get("fp16")
    return {
        "use_cpu": precision == "fp32",
        "bf16": precision == "bf16" and not has_own_choice,
        "fp16": precision == "fp16" and not has_own_choice,
        "pad_to_multiple_of": None if precision == "fp32" else "auto",  # it only slows a CPU
        "dataloader_pin_memory": False,  # a batch of tokens is too small to gain from it
    }


def fetch_run(invite: str | Path, *, trust_tokenizer: bool = False) -> Run:
    """Returns the run that an invite leads to.

    The pretrained weights are downloaded later, by `Run.model`, from the Hub or from the host.

    Args:
        invite: The invite that `decentra host` printed, or a file that holds it.
        trust_tokenizer: Use the run's tokenizer and chat template even if the Hub's differ.

    Raises:
        ConfigError: The run cannot be fetched, or its peers bring their own model.
        VersionMismatch: A library is older or newer than decentra allows.
    """
    libraries.check_supported()
    invite = os.fspath(invite)
    run_id = read_invite(invite).run_id
    manifest = cached_manifest(run_id)
    if manifest is None:
        fetch_in_subprocess(invite)
        manifest = cached_manifest(run_id)
    assert manifest is not None
    _check_is_recipe(manifest)
    differences = libraries.describe_differences(manifest.libraries)
    if differences:
        warnings.warn(
            f"{differences}. Peers with other versions may train differently", stacklevel=1
        )
    return Run(model_folder(run_id), manifest, invite, trust_tokenizer)


@contextmanager
def open_local_run(source: RunDir, *, with_weights: bool) -> Iterator[Run]:
    """Yields the run in an organiser's folder as a peer would fetch it. It needs no host.

    Args:
        source: The run's folder, which stays as it is.
        with_weights: Also copy the frozen weights, which only `Run.model` needs.

    Raises:
        ConfigError: The folder holds no run, or one whose peers bring their own model.
        IntegrityError: One of its files is missing or damaged.
    """
    manifest = source.manifest()
    _check_is_recipe(manifest)
    names = files_to_fetch(manifest) if with_weights else small_files_to_fetch(manifest)
    state_dir = run_state_dir(manifest.run_id())
    create_private_dir(state_dir)
    with TemporaryDirectory(dir=state_dir) as scratch:
        folder = Path(scratch) / "model"
        for name in names:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            with (folder / name).open("wb") as file:
                for digest in manifest.files[name]:
                    file.write(source.read_initial_blob(digest))
        yield Run(folder, manifest, trust_tokenizer=True)  # nothing leaves this machine


def _check_is_recipe(manifest: Manifest) -> None:
    if manifest.kind is RunKind.CUSTOM:
        raise ConfigError(
            f"run '{manifest.name}' trains a model that its peers bring: "
            "put decentra.Swarm(INVITE, model, optimizer) around your own loop"
        )


def fetch_in_subprocess(invite: str, *options: str) -> None:
    """Runs `decentra fetch-model`. gRPC must stay out of processes that fork DataLoaders."""
    argument = invite
    stdin = ""
    if is_invite(invite):  # other users of the machine can read the arguments of a process
        argument = "/dev/stdin"
        stdin = invite
    command = [sys.executable, "-P", "-m", "decentra.cli.main", "fetch-model", argument, *options]
    result = subprocess.run(command, input=stdin, text=True, stdout=subprocess.DEVNULL)
    if result.returncode != 0:
        raise ConfigError("the run's model could not be fetched; the line above says why")
