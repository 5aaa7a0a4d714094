"""Provides a training script with a run's model, tokenizer, data and TRL arguments.

`fetch_run` turns an invite into a `Run`, whose methods return the inputs of a TRL `SFTTrainer`.

Terms:
- Recipe: the built-in training script, which `decentra join` runs.
- Row: one example of a dataset.
- Device plan: the device, precision and micro-batch size chosen to fit this machine's memory.
"""

import math
import os
import subprocess
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

lazy from datasets import Dataset
lazy from transformers import PreTrainedModel, PreTrainedTokenizerBase

from decentra.config import ColumnMap, Manifest, PeerConfig, RunKind
from decentra.config.formats import Feature
from decentra.config.peer import NO_EVAL_DATA, EarlierData
from decentra.config.sft import MAX_SEQUENCE_TOKENS, SFT_BATCH_SIZE, SFT_MAX_LENGTH
from decentra.data.rows import check_is_one_split
from decentra.devices.footprint import Precision
from decentra.devices.plan import (
    DevicePlan,
    PlanRequest,
    Strategy,
    choose_accelerators,
    default_precision,
)
from decentra.devices.survey import read_machine
from decentra.errors import ConfigError
from decentra.hub.auxiliary_files import files_to_fetch, small_files_to_fetch
from decentra.hub.download import download_weights, resolve_model
from decentra.hub.sanitiser import PARENTS_FILE
from decentra.models.ancestry.record import Ancestry
from decentra.models.hf.architecture import count_positions, limit_length
from decentra.models.hf.attention import read_eager_attention
from decentra.models.hf.meta_model import build_meta_model, load_model_config
from decentra.models.hf.packed_rows import check_can_pack
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE, find_tokenizer_differences, load_tokenizer
from decentra.protocol.auth.invite import is_invite
from decentra.runs.cache import (
    cached_manifest,
    missing_files,
    model_folder,
    peers_folder,
    run_state_dir,
)
from decentra.runs.chats import check_allows_chats, read_unlearnable
from decentra.runs.loading import (
    DTYPES,
    add_run_adapter,
    has_explicit_precision,
    load_run_model,
    map_out_of_memory,
    model_source,
    plan_process,
    print_plan,
)
from decentra.runs.peer_progress import has_trained
from decentra.runs.peer_state import state_dir
from decentra.runs.run_dir import RunDir, read_invite
from decentra.runs.sft_arguments import check_arguments
from decentra.runs.size_check import check_size, max_weights_bytes
from decentra.runtime import activity, job, libraries
from decentra.runtime.ranks import Ranks
from decentra.runtime.system import create_private_dir
from decentra.train.rows.encoding import RowEncoder, make_encoder
from decentra.train.rows.inspection import count_max_tokens, is_prepared
from decentra.train.rows.preparation import (
    PreparedRows,
    check_rows_fit,
    prepare_peers,
    prepare_rows,
)
lazy from decentra.models.hf.types import Model

_BATCH_SIZE = "per_device_train_batch_size"
_ACCUMULATION = "gradient_accumulation_steps"
_CHECKPOINTING_KEYS = ("activation_checkpointing", "gradient_checkpointing")
_STRATEGY_ARGUMENTS: dict[Strategy, dict[str, Any]] = {
    "single": {},
    # Experts that are assigned to other peers receive no gradient.
    "ddp": {"ddp_find_unused_parameters": True, "ddp_broadcast_buffers": False},
    "fsdp": {"fsdp": True},
}


@dataclass(frozen=True)
class Run:
    """A run that uses the built-in recipe, as returned by `fetch_run`.

    Attributes:
        folder: The directory with the model's auxiliary files, such as its config and tokenizer.
        manifest: The run's immutable settings.
        invite: The invite, which is used to download the weights if the host serves them.
        trust_tokenizer: Whether to use the run's tokenizer and chat template even if they differ
            from those on the Hub.
    """

    folder: Path
    manifest: Manifest
    invite: str = ""
    trust_tokenizer: bool = False

    # ------------------------------------------------------------ Model

    @activity.step("loading the model")
    def model(
        self, bits: int | None = None, plan: DevicePlan | None = None, **arguments: Any
    ) -> Model:
        """Returns the model to train, and prints how much memory training needs.

        `decentra.Swarm` later loads the run's latest weights into the model. In an MoE, it also
        freezes the experts that are not assigned to this peer. If the run trains an adapter,
        `save_pretrained` saves it in PEFT's format.

        Args:
            bits: The precision of frozen weights: 32, 16 or 4, and for experts also 8. Default: the
                highest precision that fits in memory. Ignored if `plan` is given.
            plan: A device plan from `Run.plan`. Default: a plan for the run's number of experts per
                peer, batch size and sequence length.
            **arguments: Keyword arguments for `from_pretrained`, such as `attn_implementation`.

        Raises:
            ConfigError: The model does not fit in memory. This is checked before the download.
            OutOfMemory: The model was estimated to fit, but loading it ran out of memory.
            IntegrityError: The model does not match the run's manifest.
        """
        with libraries.annotate_version_errors(self.manifest.libraries):
            check_size(self.manifest, load_model_config(self._source))
            if plan is None:
                # If the caller sets the precision, the plan must not reject that choice.
                explicit_bits = 16 if has_explicit_precision(arguments) else None
                plan = self.plan(None, {}, bits=bits or explicit_bits)
            if not has_explicit_precision(arguments):
                print_plan(self.manifest, plan, is_peer=bool(self.invite))
            self._fetch_weights()
            with map_out_of_memory(plan):
                return load_run_model(self.manifest, self.folder, plan, **arguments)

    def adapted(self, model: PreTrainedModel) -> Model:
        """Adds the run's adapter to a base model that you loaded yourself, and returns the result.

        Raises:
            ConfigError: The run has no adapter.
        """
        if not self.manifest.is_adapter:
            raise ConfigError(f"run '{self.manifest.name}' has no adapter: use model() instead")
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

    # ------------------------------------------------------------ Tokenizer

    @activity.step("loading the tokenizer")
    def tokenizer(self) -> PreTrainedTokenizerBase:
        """Returns the tokenizer with its chat template, loaded from the Hub for a Hub model.

        Raises:
            ConfigError: The run's tokenizer differs from the Hub's, and `trust_tokenizer` is False.
            IntegrityError: The tokenizer or the chat template exceeds its resource limits.
        """
        return self._tokenizer

    def tokenizer_warning(self) -> str:
        """Returns a warning if the run's tokenizer differs from the Hub's, or an empty string."""
        if self._hub_folder is None:
            return ""
        names = find_tokenizer_differences(self.folder, self._hub_folder)
        if not names:
            return ""
        return (
            f"run '{self.manifest.name}' has a different tokenizer or chat template from "
            f"{self.manifest.hub}: see {', '.join(names)} in {self.folder}. These files process "
            "your data, and can be crafted so that the organiser recovers your text from your "
            "deltas"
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
                f"{warning}. If you trust the organiser, run 'join' with the option "
                "--trust-tokenizer, or call fetch_run with trust_tokenizer=True"
            )
        if warning or self._hub_folder is None:
            return load_tokenizer(self.folder)
        tokenizer = load_tokenizer(self._hub_folder)
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
        return tokenizer

    # ------------------------------------------------------------ Data

    @activity.step("preparing the rows")
    def prepare_rows(
        self,
        data: Sequence[str | Path],
        overrides: Mapping[str, Any],
        columns: ColumnMap | None = None,
        eval_data: Sequence[str | Path] = (),
        earlier: Sequence[EarlierData] = (),
        *,
        peer: PeerConfig | None = None,
    ) -> PreparedRows:
        """Reads, tokenizes and packs this peer's data, and holds out a part for validation.

        The loss is computed only on assistant turns and completions, including their EOS token,
        unless `assistant_only_loss` is False. For plain text, it is computed on all tokens.

        A row that fails a check is left out. More than a few such rows are an error, unless
        `columns` has `bad_rows="skip"` or the peer has already trained in this run.

        Args:
            data: Files, directories, datasets from `save_to_disk`, or Hugging Face Hub IDs.
            overrides: This peer's `trl.SFTConfig` arguments, as in `arguments`.
            columns: The role of each column, for a table that is not in a recognised format, and
                the options for rows that fail a check.
            eval_data: Separate validation data, or `["none"]` to disable validation. If it is
                given, or if the run is meant to memorise its data, no rows are held out. Its rows
                are not trained on, unless the run memorises its data.
            earlier: The data of earlier versions of the model, from `PeerConfig.earlier`. Their
                validation rows become `earlier_sets`, and are not trained on unless the run
                memorises its data.
            peer: The settings that locate this peer's state directory. By default, the directories
                of all peers of this run on this machine are checked for earlier training.

        Raises:
            ConfigError: An argument is invalid, or the run does not allow chats or earlier data.
            DataError: The data cannot be read, more than a few rows fail, or a row exceeds the
                model's context length and no `max_length` is set.
            IntegrityError: The tokenizer or the chat template exceeds its resource limits.
        """
        if earlier and (reason := self.manifest.describe_missing(Feature.EARLIER_SETS)):
            raise ConfigError(
                f"{reason}. Join without --earlier-data and --earlier-eval-data, or ask the "
                "organiser to continue the model in a new run with 'decentra init --model'"
            )
        encoder = self.row_encoder(overrides)
        check_is_one_split(
            [*eval_data, *(path for earlier_set in earlier for path in earlier_set.eval_data)]
        )
        if self._has_trained(peer):  # An upgrade with stricter checks must not hold up the run.
            columns = (columns or ColumnMap()).model_copy(update={"bad_rows": "skip"})
        memorises = self.manifest.memorise
        prepared = prepare_rows(
            data,
            encoder,
            self.folder,
            columns,
            holds_out=not eval_data and not memorises,
            eval_data=() if NO_EVAL_DATA in eval_data else eval_data,
            earlier=earlier,
            memorises=memorises,
        )
        self.check_rows(prepared, overrides)
        if prepared.has_earlier_text and "max_length" not in overrides:
            self._check_has_parents_windows(encoder)
        return prepared

    @activity.step("preparing the rows")
    def prepare_peers(
        self,
        data: Mapping[str, str | Path],
        test_data: Sequence[str | Path],
        overrides: Mapping[str, Any],
        columns: ColumnMap | None = None,
    ) -> dict[str, PreparedRows]:
        """Like `prepare_rows` for each simulated peer, without any peer's held-out or test rows."""
        if self.manifest.memorise:
            return {name: self.prepare_rows([data[name]], overrides, columns) for name in data}
        check_is_one_split(test_data)
        encoder = self.row_encoder(overrides)
        prepared = prepare_peers(data, test_data, encoder, self.folder, columns)
        for rows in prepared.values():
            self.check_rows(rows, overrides)
        return prepared

    def _has_trained(self, peer: PeerConfig | None) -> bool:
        if not self.invite:
            return False
        run_id = self.manifest.run_id()
        roots = peers_folder(run_id).glob("*") if peer is None else [state_dir(run_id, peer)]
        return any(has_trained(root, run_id) for root in roots)

    def row_encoder(self, overrides: Mapping[str, Any]) -> RowEncoder:
        """Returns the encoder that `prepare_rows` uses. See that method for the possible errors."""
        arguments = self._merge_arguments(None, overrides)
        vocab_size = self.manifest.model.size.vocab_size
        encoder = make_encoder(self.tokenizer(), arguments, self.folder, vocab_size)
        encoder = replace(encoder, untrained_tokens=read_unlearnable(self.manifest, self.folder))
        if self.manifest.has_dynamic_length(overrides):
            window_tokens = encoder.max_length
            return replace(
                encoder, max_length=self._context_tokens, max_window_tokens=window_tokens
            )
        return encoder

    def check_rows(self, prepared: PreparedRows, overrides: Mapping[str, Any]) -> None:
        """Raises an error of `prepare_rows` if these rows would give answers that do not end."""
        if prepared.has_chats:
            check_allows_chats(self.manifest)
        is_length_dynamic = self.manifest.has_dynamic_length(overrides)
        if is_length_dynamic or "max_length" not in {*overrides, *(self.manifest.sft or ())}:
            check_rows_fit(
                prepared.report, self.row_encoder(overrides), is_length_dynamic=is_length_dynamic
            )

    def _check_has_parents_windows(self, encoder: RowEncoder) -> None:
        """Raises ConfigError if the run's initial model was trained on other windows of text."""
        path = self.folder / PARENTS_FILE
        parent = Ancestry.parse(path.read_bytes(), str(path)).newest if path.is_file() else None
        if parent is None or parent.origin == "base":
            return
        window_tokens = min(parent.max_length or SFT_MAX_LENGTH, self._context_tokens)
        if window_tokens != encoder.window_tokens:
            raise ConfigError(
                f"--earlier-data: the previous version split plain text into windows of "
                f"{window_tokens} tokens, but this run uses {encoder.window_tokens}, so it would "
                f"validate on text that was trained on. Add --sft max_length={window_tokens}, or "
                "pass text that was never trained on with --earlier-eval-data"
            )

    @cached_property
    def _context_tokens(self) -> int:
        num_positions = count_positions(load_model_config(self.folder))
        return min(num_positions or MAX_SEQUENCE_TOKENS, MAX_SEQUENCE_TOKENS)

    # ------------------------------------------------------------ Training arguments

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
        """Returns a device plan for this process, to be passed to `model` and `arguments`.

        Args:
            rows: This peer's rows from `prepare_rows`. For None or any other dataset, the plan
                assumes the maximum sequence length.
            overrides: This peer's `trl.SFTConfig` arguments.
            device: "auto", "cpu", "mps", "cuda" or "cuda:N".
            bits: The precision of frozen weights. Default: the highest that fits in memory.
            num_experts: The number of experts that this peer trains. Default: the run's setting.
            strategy: The parallelism strategy under torchrun. Default: "ddp" if the model fits.

        Raises:
            ConfigError: The device is not available, or the model does not fit in memory.
            IntegrityError: The model does not match the run's manifest.
        """
        with libraries.annotate_version_errors(self.manifest.libraries):
            check_size(self.manifest, load_model_config(self._source))
        arguments = self._merge_arguments(rows, overrides)
        length = arguments["max_length"]
        if is_prepared(rows):
            max_row_tokens = count_max_tokens(rows)
            length = min(length or max_row_tokens, max_row_tokens)
        request = PlanRequest(
            device="cpu" if overrides.get("use_cpu") else device,
            bits=bits,
            precision=_requested_precision(overrides),
            has_eager_attention=read_eager_attention(self.folder),
            num_experts=num_experts or None,
            batch_size=arguments.get(_BATCH_SIZE, SFT_BATCH_SIZE),
            length=length or self.manifest.max_length,
            is_checkpointed=self._required_checkpointing(overrides),
            is_compiled=overrides.get("torch_compile"),
            strategy=strategy,
            is_standalone=not self.invite,
        )
        plan = plan_process(self.manifest, request)
        if plan.precision == "fp16" and overrides.get("fp16") is False:
            plan = plan_process(self.manifest, replace(request, precision="fp32"))
        if _needs_row_isolation(rows, arguments):
            check_can_pack(load_model_config(self.folder), plan.device, DTYPES[plan.precision])
        return plan

    def _required_checkpointing(self, overrides: Mapping[str, Any]) -> bool | None:
        """Returns whether activation checkpointing must be on or off, or None if either works."""
        is_wanted = any(overrides.get(key) for key in _CHECKPOINTING_KEYS)
        has_early_exits = self.manifest.model.early_exits
        if is_wanted and has_early_exits:  # the exit hooks are absent during recomputation
            raise ConfigError("a run with early exits cannot checkpoint activations")
        if has_early_exits or any(key in overrides for key in _CHECKPOINTING_KEYS):
            return is_wanted
        meta_model = build_meta_model(load_model_config(self.folder))
        return None if meta_model.supports_gradient_checkpointing else False

    def arguments(
        self, rows: Dataset, overrides: Mapping[str, Any], plan: DevicePlan | None = None
    ) -> dict[str, Any]:
        """Returns the arguments for `trl.SFTConfig`.

        `num_train_epochs` is the run's number of epochs, or 1 if its budget is not in epochs. If no
        `max_length` is set, it is the model's context length for rows from `prepare_rows`, and at
        most 1,024 for rows that TRL tokenizes.

        Args:
            rows: This peer's dataset, or None if it is not available yet.
            overrides: This peer's arguments. They take precedence over the run's arguments and the
                defaults.
            plan: A device plan from `Run.plan`, which may split the batch into micro-batches.
                Without a plan, the batch is not split, and activation checkpointing is enabled on
                accelerators.

        Raises:
            ConfigError: An argument is invalid.
        """
        arguments = self._merge_arguments(rows, overrides)
        if plan is None:
            machine = read_machine("cpu" if overrides.get("use_cpu") else "auto")
            accelerators = choose_accelerators(machine, PlanRequest())
            has_accelerator = bool(accelerators)
            precision = default_precision(machine, self.manifest, accelerators)
            is_checkpointed = has_accelerator and self._required_checkpointing(overrides) is None
        else:
            has_accelerator = plan.workload.has_accelerator
            precision = plan.precision
            is_checkpointed = plan.workload.is_checkpointed
            num_micro_batches = plan.batch_size // plan.even_micro_batch_size
            arguments[_BATCH_SIZE] = plan.even_micro_batch_size
            arguments[_ACCUMULATION] = arguments.get(_ACCUMULATION, 1) * num_micro_batches
            if job.fallback().is_uncompiled:
                arguments["torch_compile"] = False
            arguments = _STRATEGY_ARGUMENTS[plan.strategy] | arguments
        if not any(key in overrides for key in _CHECKPOINTING_KEYS):
            arguments["activation_checkpointing"] = is_checkpointed
        batch_size = arguments.get(_BATCH_SIZE, SFT_BATCH_SIZE)
        arguments.setdefault("per_device_eval_batch_size", batch_size)
        precision = _requested_precision(overrides) or precision
        if job.fallback().is_fp32 or (precision == "fp16" and overrides.get("fp16") is False):
            precision = "fp32"
        return _device_arguments(has_accelerator) | arguments | _precision_arguments(precision)

    def _merge_arguments(self, rows: Dataset, overrides: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the arguments that do not depend on the machine."""
        check_arguments(overrides)
        arguments = {**self._default_arguments(), **self.manifest.sft_arguments, **overrides}
        if self.manifest.stop.epochs is not None and _BATCH_SIZE not in overrides:
            # Peers are weighted by their step counts. Divide the batch among the ranks, so that a
            # peer with more GPUs does not make fewer steps per epoch.
            arguments[_BATCH_SIZE] = math.ceil(self.manifest.batch_size / Ranks.connect().num_ranks)
        if self.manifest.has_dynamic_length(overrides):
            # Only prepared rows have a known length, for which the plan can reserve memory.
            window_tokens = min(self.manifest.max_length, self._context_tokens)
            arguments["max_length"] = self._context_tokens if is_prepared(rows) else window_tokens
        elif "max_length" in overrides:  # `init` has already limited the run's `max_length`
            arguments = limit_length(load_model_config(self.folder), arguments)
        if is_prepared(rows):
            arguments["assistant_only_loss"] = False  # the labels are already masked
            arguments.setdefault("dataset_kwargs", {"skip_prepare_dataset": True})
        return arguments

    def _default_arguments(self) -> dict[str, Any]:
        return {
            "output_dir": str(self.folder.with_name("training")),
            "num_train_epochs": self.manifest.stop.epochs or 1,
            "save_strategy": "no",
            "report_to": "none",
            "logging_nan_inf_filter": False,  # the filter would hide divergence
            "prediction_loss_only": True,  # keeping the held-out logits would exhaust memory
        }


def _needs_row_isolation(rows: Dataset, arguments: Mapping[str, Any]) -> bool:
    """Returns whether a sequence can contain several rows that must not see each other."""
    if is_prepared(rows):
        return "seq_lengths" in rows.column_names
    return bool(arguments.get("packing")) and arguments.get("packing_strategy") != "wrapped"


def _requested_precision(overrides: Mapping[str, Any]) -> Precision | None:
    """Returns the precision that a peer's `bf16` and `fp16` arguments select, if any."""
    if overrides.get("bf16") and overrides.get("fp16"):
        raise ConfigError("sft: set only one of bf16 and fp16")
    if overrides.get("bf16"):
        return "bf16"
    if overrides.get("fp16"):
        return "fp16"
    return "fp32" if overrides.get("bf16") is False else None


def _precision_arguments(precision: Precision) -> dict[str, Any]:
    return {"bf16": precision == "bf16", "fp16": precision == "fp16"}


def _device_arguments(has_accelerator: bool) -> dict[str, Any]:
    return {
        "use_cpu": not has_accelerator,
        "pad_to_multiple_of": "auto" if has_accelerator else None,  # padding slows down a CPU
        "dataloader_pin_memory": False,  # token batches are too small to benefit
    }


def fetch_run(invite: str | Path, *, trust_tokenizer: bool = False) -> Run:
    """Returns the run for an invite, downloading its manifest and auxiliary files if necessary.

    `Run.model` downloads the pretrained weights later, from the Hub or from the host.

    Args:
        invite: The invite printed by `decentra host`, or the path of a file that contains it.
        trust_tokenizer: Whether to use the run's tokenizer and chat template even if they differ
            from those on the Hub.

    Raises:
        ConfigError: The run cannot be fetched, or it was created for a custom model.
        VersionMismatch: An installed library has a version that decentra does not support.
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
    """Yields a `Run` from an organiser's run directory, like `fetch_run` but without a host.

    Args:
        source: The run's directory, which is not modified.
        with_weights: Whether to also copy the frozen weights, which only `Run.model` needs.

    Raises:
        ConfigError: The directory contains no run, or a run that was created for a custom model.
        IntegrityError: One of the run's files is missing or corrupt.
    """
    manifest = source.manifest()
    _check_is_recipe(manifest)
    names = files_to_fetch(manifest) if with_weights else small_files_to_fetch(manifest)
    root = run_state_dir(manifest.run_id())
    create_private_dir(root)
    with TemporaryDirectory(dir=root) as scratch:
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
            f"run '{manifest.name}' trains a custom model: "
            "wrap your training loop in decentra.Swarm(INVITE, model, optimizer)"
        )


def fetch_in_subprocess(invite: str, *options: str) -> None:
    """Runs `decentra fetch-model` in a subprocess.

    gRPC must not be loaded in a process that forks `DataLoader` workers.
    """
    argument = invite
    stdin = ""
    if is_invite(invite):  # other users of the machine can read the arguments of a process
        argument = "/dev/stdin"
        stdin = invite
    command = [sys.executable, "-P", "-m", "decentra.cli.main", "fetch-model", argument, *options]
    result = subprocess.run(command, input=stdin, text=True, stdout=subprocess.DEVNULL)
    if result.returncode != 0:
        raise ConfigError("the run's model could not be fetched; see the error above")
