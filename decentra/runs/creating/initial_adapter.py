"""Checks a trained LoRA adapter of PEFT from which a new run goes on, and reads its weights.

The run keeps the adapter's base model, ranks, scales and targets. So before its first round it
computes exactly what the adapter does. An adapter for which that cannot hold is refused.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor

from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.auxiliary_files import missing_licence_files, read_stop_tokens, with_stop_tokens
from decentra.hub.download import find_adapter, resolve_model
from decentra.hub.files import TensorFiles
from decentra.models.adapters import DENSE_ALPHA, build_adapted_meta_model, read_b_matrices
from decentra.models.hf import pretrained
from decentra.models.hf.adapter_loading import HARMLESS_INITS, check_tensors_fit
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.models.sharing.shared import shared_tensors
from decentra.runtime.system import shell_command

if TYPE_CHECKING:
    from peft import LoraConfig
    from transformers import PreTrainedConfig

    from decentra.models.hf.types import Model

# The settings of plain LoRA, which the run takes over.
_KEPT_SETTINGS = (
    "r",
    "rank_pattern",
    "lora_alpha",
    "alpha_pattern",
    "use_rslora",
    "lora_dropout",
    "target_modules",
    "target_parameters",
    "exclude_modules",
    "layers_to_transform",
    "layers_pattern",
    "fan_in_fan_out",
)
# These do not change what a trained adapter computes. All others must be off.
_IGNORED_SETTINGS = (
    "base_model_name_or_path",
    "revision",
    "peft_version",
    "task_type",
    "inference_mode",
    "eva_config",
)


@dataclass(frozen=True)
class InitialAdapter:
    """A trained adapter.

    Attributes:
        name: What the user called it.
        folder: Its files.
        saved_config: Its configuration of PEFT.
        base: Its base model: a folder, or `name@commit` on the Hub.
        base_folder: The small files of that model.
    """

    name: str
    folder: Path
    saved_config: LoraConfig
    base: str
    base_folder: Path

    @property
    def adapts_experts(self) -> bool:
        """Whether it is on the experts of a mixture."""
        return bool(getattr(self.saved_config, "target_parameters", None))

    @property
    def relative_scale(self) -> float:
        """The factor on `B @ A` in most layers, over that of a new adapter of this rank."""
        config = self.saved_config
        divisor = math.sqrt(config.r) if config.use_rslora else config.r
        usual_scale = 1.0 if self.adapts_experts else DENSE_ALPHA / config.r
        return float(config.lora_alpha / divisor / usual_scale)

    def refusal(self, reason: str) -> ConfigError:
        """Returns an error with the command that makes a whole model of this adapter."""
        loader = "AutoPeftModelForCausalLM" if self.saved_config.task_type else "AutoPeftModel"
        script = (
            "import sys, peft, transformers; adapter, tokenizer, out = sys.argv[1:]; "
            f"peft.{loader}.from_pretrained(adapter).merge_and_unload().save_pretrained(out); "
            "transformers.AutoTokenizer.from_pretrained(tokenizer).save_pretrained(out)"
        )
        tokenizer = self.folder if self._has_tokenizer else self.base_folder
        merged = f"{Path(self.name).resolve().name}-merged"
        command = shell_command("python", "-c", script, self.folder, tokenizer, merged)
        return ConfigError(
            f"the adapter {self.name} cannot be used as it is: {reason}. "
            f"Merge it into its base model, and then give {merged} instead: {command}"
        )

    def lora_config(self) -> LoraConfig:
        """Returns the run's `peft.LoraConfig`.

        Raises:
            ConfigError: The adapter is not plain LoRA.
        """
        from peft import LoraConfig

        saved = self.saved_config.to_dict()
        if saved["peft_type"] != "LORA":
            raise self.refusal("it is not LoRA")
        if saved["init_lora_weights"] in HARMLESS_INITS:
            del saved["init_lora_weights"]
        defaults = asdict(LoraConfig())
        for key in sorted(saved.keys() - {*_KEPT_SETTINGS, *_IGNORED_SETTINGS}):
            if saved[key] and saved[key] != defaults[key]:
                raise self.refusal(f"expected plain LoRA, got {key}={saved[key]!r:.80}")
        return LoraConfig(task_type="CAUSAL_LM", **{key: saved[key] for key in _KEPT_SETTINGS})

    def chat_template(self) -> str | None:
        """Returns the adapter's chat template, if it has another one than its base model.

        Raises:
            ConfigError: Its tokenizer also has other tokens.
        """
        if not self._has_tokenizer:
            return None
        own = load_tokenizer(self.folder)
        of_base = load_tokenizer(self.base_folder)
        if own.get_vocab() != of_base.get_vocab() or own.eos_token != of_base.eos_token:
            raise self.refusal("its tokenizer has other tokens than that of its base model")
        if not own.chat_template or own.chat_template == of_base.chat_template:
            return None
        return str(own.get_chat_template())

    def inherited_files(self, run_files: Mapping[str, Any]) -> dict[str, bytes]:
        """Returns the files that add the adapter's licences and stop tokens to those of a run."""
        sanitiser.check_links(self.folder)
        own = sanitiser.read_auxiliary_files(self.folder)
        files = missing_licence_files(run_files, [own])
        if own_stops := read_stop_tokens(own):
            files |= with_stop_tokens(run_files, [*read_stop_tokens(run_files), *own_stops])
        return files

    def read_weights(self, model_config: PreTrainedConfig) -> dict[str, Tensor]:
        """Returns the tensors that peers go on to train, by their names in the run.

        Args:
            model_config: The configuration of the base model.

        Raises:
            ConfigError: Peers cannot train them, or they do not fit the base model.
            IntegrityError: They are damaged, or the adapter exceeds the sanitiser's limits.
        """
        config = self.lora_config()
        saved = self.read_saved(model_config)
        if not self.adapts_experts:
            self._check_linear_layers(saved, build_adapted_meta_model(model_config, config))
            return saved
        b_matrices = read_b_matrices(saved, model_config, config)
        if b_matrices is None:
            raise self.refusal("on experts, peers train only adapters that 'decentra pull' wrote")
        return b_matrices

    def read_saved(self, model_config: PreTrainedConfig) -> dict[str, Tensor]:
        """Returns each A and B in fp32, by its name in the file. Raises as `read_weights` does."""
        with pretrained.adapter_view(self.folder, model_config) as view:
            with TensorFiles(Path(view), sanitiser.ADAPTER_WEIGHTS) as file:
                saved = {name: file(name).float() for name in file}
        for name, tensor in saved.items():
            if not tensor.isfinite().all():
                raise IntegrityError(
                    f"{self.name}: {name!r:.120} is not finite, so the adapter's training has "
                    "diverged. Take an earlier checkpoint of it"
                )
            if not name.endswith((".lora_A.weight", ".lora_B.weight")):
                raise self.refusal(f"expected LoRA on linear layers only, got {name!r:.120}")
        return saved

    def _check_linear_layers(self, saved: dict[str, Tensor], adapted: Model) -> None:
        if hasattr(adapted.get_output_embeddings(), "lora_A"):
            raise self.refusal("it adapts the output layer, which TRL's loss does not allow")
        # PEFT translates the names of transformers 4.
        if getattr(adapted.active_peft_config, "target_parameters", None):
            raise self.refusal("it adapts each expert as a layer of its own")
        shared = shared_tensors(adapted, may_be_empty=True)
        expected = {name: tensor.shape for name, tensor in shared.items()}
        found = {name: tuple(tensor.shape) for name, tensor in saved.items()}
        check_tensors_fit(found, expected, self.name)

    @property
    def _has_tokenizer(self) -> bool:
        return (self.folder / sanitiser.TOKENIZER_CONFIG).is_file()


def open_adapter(model: str) -> InitialAdapter | None:
    """Finds an adapter and its base model. It downloads no weights of the base model.

    Args:
        model: A folder, or a name on the Hugging Face Hub.

    Returns:
        None if that is not an adapter.

    Raises:
        ConfigError: The base model cannot be found, or the adapter is of no use to a run.
        IntegrityError: Its configuration does not pass the sanitiser.
    """
    folder = find_adapter(model)
    if folder is None:
        return None
    config = pretrained.load_adapter_config(folder)
    base_folder, hub = _resolve_base(model, config)
    base = hub or str(base_folder)
    invocation_tokens = getattr(config, "alora_invocation_tokens", ())
    depends_on_prompt = config.is_prompt_learning or invocation_tokens
    if depends_on_prompt or config.task_type not in (None, "CAUSAL_LM"):
        raise ConfigError(
            f"the adapter {model} is not a change to the weights of a causal language model, so "
            f"it can be neither continued nor merged. Begin anew, with --model {base}"
        )
    return InitialAdapter(model, folder, config, base, base_folder)


def _resolve_base(model: str, config: LoraConfig) -> tuple[Path, str | None]:
    remedy = (
        f"Set base_model_name_or_path in the {sanitiser.ADAPTER_CONFIG} of a local copy "
        "to the base model's folder, or to its name on the Hub"
    )
    base = config.base_model_name_or_path
    if not isinstance(base, str) or not base:
        raise ConfigError(f"the adapter {model} does not name its base model. {remedy}")
    try:
        pinned = f"{base}@{config.revision}" if config.revision else base
        folder, hub = resolve_model(pinned, with_weights=False)
    except ConfigError as error:
        raise ConfigError(f"the base model of {model} is missing: {error}. {remedy}") from None
    # The run would send that folder to its peers.
    if hub is None and not Path(model).expanduser().is_dir():
        raise ConfigError(f"{model} on the Hub names a folder of this machine, {base}. {remedy}")
    return folder, hub
