"""Saves a merged, upcycled or truncated model, along with the metadata of its source models.

Most of the metadata comes from one primary input model (`Derivation.primary`). It is selected by
these criteria, in order: having a chat template other than decentra's plain default, having a
tokenizer, and having the largest merge weight. The first input wins a tie. Metadata is inherited as
follows:

- The tokenizer, chat template, prompt format and configuration are copied from the primary model.
- The stop tokens are the union over all inputs.
- The model card lists all licences, and the licence files are copied.
- The ancestry lists all inputs as parents.

If the inputs conflict, a warning reports which value was used.
"""

import json
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import torch
from torch import Tensor
lazy from transformers import PreTrainedConfig

from decentra.config import ADAPTER
from decentra.errors import IntegrityError
from decentra.hub.auxiliary_files import missing_licence_files, read_stop_tokens, with_stop_tokens
from decentra.hub.files import CONFIG_FILE, README_FILE, ROW_ARGUMENTS_FILE, save_tensors
from decentra.hub.sanitiser import ADAPTER_WEIGHTS, PROMPT_FORMAT_FILE
from decentra.models.ancestry.folders import read_parents, write_ancestry
from decentra.models.ancestry.record import Ancestry, Origin, Version
from decentra.models.checkpoints import CheckpointReader, ExtraTensors, ReadTensor
from decentra.models.folder import atomic_folder, save_checkpoint
from decentra.models.hf import card
from decentra.models.hf.adapter_config import serialize_adapter_config
from decentra.models.hf.dtypes import DEFAULT_DTYPE, to_saved_dtype
from decentra.models.hf.export import write_small_files
from decentra.models.hf.meta_model import build_meta_model, count_parameters
from decentra.models.hf.row_arguments import read_row_arguments
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE
from decentra.models.lora_factors import LoraFactors, to_peft
from decentra.modular.sources import Source
from decentra.protocol import names
from decentra.runtime import activity
from decentra.storage.files import check_free_disk


@dataclass(frozen=True)
class Derivation:
    """The provenance of a derived model.

    Attributes:
        command: The `decentra model` subcommand that creates the model.
        sources: The source models or adapters.
        base: The common base model of the sources, if any.
        weights: The merge weight of each source. Defaults to equal weights.
        dtype: The dtype of a full model. By default, it is fp32 if an adapter is merged in, and
            otherwise each tensor keeps its dtype.
    """

    command: Origin
    sources: Sequence[Source]
    base: Source | None = None
    weights: Sequence[float] = ()
    dtype: torch.dtype | None = None

    @property
    def parents(self) -> list[Source]:
        """The sources, followed by the base model if there is one."""
        return list(filter(None, [*self.sources, self.base]))

    @cached_property
    def ancestors(self) -> Ancestry:
        """The ancestries of all parents. Raises the errors of `read_parents`."""
        base = None if self.base is None else self.base.folder
        return read_parents([source.folder for source in self.sources], base)

    @cached_property
    def primary(self) -> Source:
        """The primary model, which supplies the metadata.

        The base model is ranked with a merge weight of 0. It can therefore supply a chat template
        or tokenizer if no source has one.
        """
        weights = [*(self.weights or [1.0] * len(self.sources)), 0.0]

        def precedence(number: int) -> tuple[bool, bool, float]:
            parent = self.parents[number]
            can_chat = _get_template(parent) not in (None, PLAIN_TEMPLATE)
            return can_chat, parent.tokenizer is not None, weights[number]

        return self.parents[max(range(len(self.parents)), key=precedence)]

    @activity.step("writing the model")
    def save_model(
        self,
        target: Path,
        config: PreTrainedConfig,
        read: ReadTensor,
        reference: CheckpointReader,
        extras: ExtraTensors = frozendict(),
    ) -> None:
        """Saves a full model, one layer at a time.

        Args:
            target: The output folder.
            config: The model's configuration.
            read: A function that returns a tensor of the model by name.
            reference: The reference checkpoint for dtypes. If it has the same model type,
                its tensor naming convention is also used.
            extras: Further tensors, which transformers does not load.

        Raises:
            ConfigError: If the disk has too little space.
            IntegrityError: If a tensor is not finite. In that case nothing is written.
        """
        has_adapter = any(source.is_adapter for source in self.sources)
        dtype = self.dtype or (DEFAULT_DTYPE if has_adapter else None)
        main_dtype = dtype or reference.weights.main_dtype()
        num_bytes = main_dtype.itemsize * count_parameters(build_meta_model(config))
        check_free_disk(target, num_bytes, f"the model in {main_dtype}")

        def read_checked(name: str) -> Tensor:
            activity.set_progress(name)
            if dtype is not None:
                return _check_finite(name, to_saved_dtype(read(name), dtype))
            source_dtype = reference(name).dtype if name in reference.shapes else main_dtype
            return _check_finite(name, read(name).to(source_dtype))

        def convert_extra(read_extra: Callable[[], Tensor]) -> Tensor:
            return read_extra() if dtype is None else to_saved_dtype(read_extra(), dtype)

        reference_names = (
            reference.weights if config.model_type == reference.config.model_type else None
        )
        files = self._files(target.name, "transformers")
        record = partial(write_ancestry, parents=self.ancestors, version=self._version(target))
        save_checkpoint(
            target,
            config,
            read_checked,
            files,
            reference_names=reference_names,
            extras={name: partial(convert_extra, extras[name]) for name in extras},
            dtype=dtype,
            finish=record,
        )

    def save_adapter(self, target: Path, factors: LoraFactors) -> None:
        """Saves an adapter for the base model. Raises IntegrityError if a tensor is not finite."""
        assert self.base is not None
        config, tensors = to_peft(factors, self.base.config)
        for name, tensor in tensors.items():
            _check_finite(name, tensor)
        files = self._files(target.name, "peft")
        files[CONFIG_FILE] = self.base.files[CONFIG_FILE]
        files[ADAPTER] = serialize_adapter_config(config)
        with atomic_folder(target) as draft:
            save_tensors(draft / ADAPTER_WEIGHTS, tensors)
            write_small_files(draft, files, self.base.name)
            write_ancestry(draft, self.ancestors, self._version(target))

    def base_name(self) -> str | None:
        """Returns the base model's name, falling back to the sources' model cards if they agree."""
        if self.base is not None:
            return self.base.name
        names = {card.read_base_model(source.folder) for source in self.sources}
        return names.pop() if len(names) == 1 else None

    def _version(self, target: Path) -> Version:
        return Version(origin=self.command, name=names.clean(target.name), is_complete=True)

    def _files(self, name: str, library: str) -> dict[str, bytes]:
        self._warn_prompt_mismatch()
        licences = missing_licence_files(
            self.primary.files, [source.files for source in self.parents]
        )
        files = self.primary.files | licences
        files[README_FILE] = self._card(name, library).encode()
        if arguments := read_row_arguments(self.primary.folder):
            files[ROW_ARGUMENTS_FILE] = json.dumps(arguments).encode()
        saved_stops = read_stop_tokens(files)
        all_stops = {token for source in self.parents for token in read_stop_tokens(source.files)}
        if added := sorted(all_stops.difference(saved_stops)):
            warnings.warn(
                f"the output model has {len(added)} stop tokens that {self.primary.name} "
                f"does not have: {added!s:.100}",
                stacklevel=1,
            )
            files |= with_stop_tokens(files, [*saved_stops, *added])
        return files

    def _warn_prompt_mismatch(self) -> None:
        readers: dict[str, Callable[[Source], object]] = {
            "chat template": _get_template,
            "prompt format": lambda source: source.files.get(PROMPT_FORMAT_FILE),
        }
        for subject, read in readers.items():
            others = [
                source.name
                for source in self.sources
                if read(source) not in (None, read(self.primary))
            ]
            if others:
                warnings.warn(
                    f"the output model uses the {subject} of {self.primary.name}, "
                    f"which differs from the one in {', '.join(others)}",
                    stacklevel=1,
                )

    def _card(self, name: str, library: str) -> str:
        lines = []
        licences = set()
        for parent in self.parents:
            licences.update(card.read_licences(parent.folder) or [card.UNKNOWN_LICENCE])
            label = card.escape(Path(parent.name).name)
            lines.append(f"- {label}: {card.describe_licences(parent.folder)}")
        if len(licences - {card.UNKNOWN_LICENCE}) > 1:
            licence_list = ", ".join(sorted(licences))
            warnings.warn(
                f"all source licences apply to the output model: {licence_list}", stacklevel=1
            )
        sections = [
            card.front_matter(library, sorted(licences), self.base_name()),
            f"# {card.escape(name)}",
            f"Made with `decentra model {self.command}` from these models, under their licences:",
            "\n".join(lines),
        ]
        return "\n\n".join(sections) + "\n"


def _get_template(source: Source) -> object:
    return None if source.tokenizer is None else source.tokenizer.chat_template


def _check_finite(name: str, tensor: Tensor) -> Tensor:
    if not tensor.isfinite().all():
        raise IntegrityError(
            f"output tensor {name} is not finite in {tensor.dtype}, so nothing was written. "
            "Check the input models for NaN or infinite values, or use smaller merge weights or "
            "a smaller scale"
        )
    return tensor
