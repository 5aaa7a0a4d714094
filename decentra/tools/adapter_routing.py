"""Combines the LoRA adapters of several owners on one base model, and routes questions to them.

A question goes to the adapter whose example questions it resembles (`question_matching`), and any
other question goes to the base model. Each adapter's threshold is calibrated against general
questions only, never against other adapters. So an adapter can be removed exactly.

The folder of such a model holds:

    decentra-parts.json   the base model; each adapter's licence, sha256 and threshold
    gate.safetensors      hidden states: "middle" (the mean), "common" (of the general questions),
                          and "<owner>/<number>" (of each example)
    parts/<owner>/        each adapter, as PEFT loads it

Shapes: N tokens of a question, M of an example, G of all general questions, D hidden.
"""

from __future__ import annotations

import json
import random
import re
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import safetensors.torch
import torch
from torch import Tensor

from decentra.config import ColumnMap
from decentra.data.files import expand_path
from decentra.data.questions import GENERAL_QUESTIONS
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.download import download_adapter, resolve_model
from decentra.hub.files import README_FILE, hash_file, read_json, save_tensors
from decentra.hub.sanitiser import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from decentra.models.folder import atomic_folder, check_target
from decentra.models.hf.adapter_loading import add_isolated_adapter
from decentra.models.hf.card import read_licence
from decentra.models.hf.format_file import read_prompt_format, write_prompt_format
from decentra.models.hf.pretrained import load_model
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.runtime import activity
from decentra.tools.question_matching import QuestionEncoder, QuestionScorer
from decentra.tools.sources import Report

if TYPE_CHECKING:
    from decentra.models.hf.types import Model

INDEX_FILE = "decentra-parts.json"
STATES_FILE = "gate.safetensors"
ADAPTERS_FOLDER = "parts"
BASE_MODEL = ""  # stands for the base model where an owner is expected
MAX_EXAMPLES = 200  # for each adapter
MAX_OWNER_CHARACTERS = 64

_MEAN_KEY = "middle"
_GENERAL_KEY = "common"
_OWNER = re.compile(rf"[\w-]{{1,{MAX_OWNER_CHARACTERS}}}")

# Loads the base model from its folder or name, in a precision that fits the machine.
LoadModel = Callable[[str], Any]


class RoutedAdapterModel:
    """A base model with the adapters in a folder that `combine_adapters` wrote.

    Each adapter is loaded when it is first used.

    Args:
        folder: The model's folder.
        load: Loads the base model.

    Attributes:
        encoder: The encoder of questions, which has the base model and its tokenizer.

    Raises:
        ConfigError: The folder holds no such model, or the base model cannot be loaded.
        IntegrityError: Its index is damaged.
    """

    def __init__(self, folder: Path, load: LoadModel = load_model) -> None:
        index = _read_index(folder)
        tensors = safetensors.torch.load_file(folder / STATES_FILE)
        self.encoder = _load_encoder(index["base"], load)
        self._folder = folder
        self._adapters: dict[str, Any] = index["parts"]
        self._mean_D = tensors[_MEAN_KEY].float()
        self._scorer = QuestionScorer(tensors[_GENERAL_KEY])
        self._examples: dict[str, list[Tensor]] = {}
        for owner in self._adapters:
            keys = [key for key in tensors if _is_example_of(owner, key)]
            self._examples[owner] = [tensors[key].float() for key in keys]
        self._peft_model: Any = None

    def margins(self, question: str) -> dict[str, float]:
        """Returns by how much a question exceeds each owner's threshold, the largest first.

        The result is empty for a question of fewer than two tokens.
        """
        if len(self.encoder.tokenize(question)) < 2:
            return {}
        self.activate(BASE_MODEL)
        question_ND = self.encoder.encode(question) - self._mean_D
        margins = {}
        for owner, examples in self._examples.items():
            score = self._scorer.score(question_ND, examples)
            margins[owner] = score - self._adapters[owner]["threshold"]
        return dict(sorted(margins.items(), key=lambda item: -item[1]))

    def choose_owner(self, question: str) -> str:
        """Returns the owner whose adapter answers a question, or `BASE_MODEL`."""
        return _choose_owner(self.margins(question))

    def activate(self, owner: str) -> Model:
        """Activates an owner's adapter, or none for `BASE_MODEL`, and returns the model.

        Raises:
            IntegrityError: The adapter's weights differ from those that the index names.
        """
        if owner == BASE_MODEL:
            if self._peft_model is not None:
                self._peft_model.base_model.disable_adapter_layers()
            return self.encoder.model
        peft_name = _peft_name(list(self._adapters).index(owner))
        if self._peft_model is None or peft_name not in self._peft_model.peft_config:
            self._load_adapter(owner, peft_name)
        self._peft_model.base_model.enable_adapter_layers()
        self._peft_model.set_adapter(peft_name)
        return cast("Model", self._peft_model)

    def _load_adapter(self, owner: str, peft_name: str) -> None:
        folder = self._folder / ADAPTERS_FOLDER / owner
        if hash_file(folder / ADAPTER_WEIGHTS) != self._adapters[owner]["sha256"]:
            raise IntegrityError(
                f"{folder} is not the adapter that {INDEX_FILE} names; it was changed or damaged"
            )
        model = self.encoder.model if self._peft_model is None else self._peft_model
        self._peft_model = add_isolated_adapter(model, folder, peft_name)


def combine_adapters(
    base: str,
    target: Path,
    adapter_specs: Sequence[str],
    example_specs: Sequence[str],
    load: LoadModel = load_model,
) -> Report:
    """Writes a model that routes questions to several adapters.

    Args:
        base: The base model's folder, or its name on the Hub.
        target: The new folder.
        adapter_specs: Each is `ADAPTER` or `OWNER=ADAPTER`, where `ADAPTER` is a folder or a name
            on the Hub. The owner defaults to the last part of that.
        example_specs: For each owner `OWNER=FILE`. The file holds questions or a description.
        load: Loads the base model.

    Returns:
        A description of the new folder.

    Raises:
        ConfigError: An adapter does not fit the base model or has no examples, or the target
            exists.
        DataError: A file of examples cannot be read.
    """
    check_target(target)
    adapters = dict(_parse_adapter_spec(spec) for spec in adapter_specs)
    if len(adapters) < len(adapter_specs):
        raise ConfigError("two adapters have one name: write --expert NAME=ADAPTER")
    example_files = dict(_parse_example_spec(spec) for spec in example_specs)
    if example_files.keys() != adapters.keys():
        raise ConfigError(
            "each adapter needs example questions or a description: "
            f"give --text NAME=FILE for {', '.join(adapters)}"
        )
    pinned_base = _pin_base_model(base)
    for folder in adapters.values():
        _check_is_lora(folder)

    encoder = _load_encoder(pinned_base, load)
    tensors, thresholds = _encode_examples(encoder, example_files)
    _check_adapters_fit(encoder.model, adapters.values())  # last, since it changes the layers

    index: dict[str, Any] = {"base": pinned_base, "parts": {}}
    with atomic_folder(target) as draft:
        for owner, folder in adapters.items():
            _copy_adapter(folder, draft / ADAPTERS_FOLDER / owner)
            index["parts"][owner] = {
                "licence": read_licence(folder) or "not said",
                "sha256": hash_file(folder / ADAPTER_WEIGHTS),
                "threshold": thresholds[owner],
            }
        _write_index_and_states(draft, index, tensors)
    return _describe(target)


def remove_adapter(folder: Path, target: Path, owner: str) -> Report:
    """Writes the model without one owner's adapter, byte for byte as if it had never been added.

    Args:
        folder: A folder that `combine_adapters` wrote.
        target: The new folder.
        owner: The owner whose adapter is removed.

    Raises:
        ConfigError: The model has no adapter of this owner, or the target exists.
    """
    check_target(target)
    index = _read_index(folder)
    if owner not in index["parts"]:
        raise ConfigError(
            f"no adapter of {owner!r} is in {folder}; it has those of {', '.join(index['parts'])}"
        )
    del index["parts"][owner]
    tensors = safetensors.torch.load_file(folder / STATES_FILE)
    kept = {key: tensor for key, tensor in tensors.items() if not _is_example_of(owner, key)}

    with atomic_folder(target) as draft:
        for other in index["parts"]:
            shutil.copytree(folder / ADAPTERS_FOLDER / other, draft / ADAPTERS_FOLDER / other)
        _write_index_and_states(draft, index, kept)
    return _describe(target) | {"forgotten": owner}


def _describe(folder: Path) -> Report:
    """Returns the base model, and the licence of each owner's adapter."""
    index = _read_index(folder)
    licences = {owner: adapter["licence"] for owner, adapter in index["parts"].items()}
    return {"ok": True, "dir": str(folder), "base": index["base"], "parts": licences}


def has_routed_adapters(folder: Path) -> bool:
    """Returns whether a folder holds a model that `combine_adapters` wrote."""
    return (folder / INDEX_FILE).is_file()


def route_question(folder: Path, question: str, load: LoadModel = load_model) -> Report:
    """Returns the owner that answers, and the question's margin over each owner's threshold."""
    margins = RoutedAdapterModel(folder, load).margins(question)
    return {
        "ok": True,
        "part": _choose_owner(margins) or "the base model",
        "above_threshold": margins,
    }


def base_of(folder: Path) -> str:
    """Returns the base model of a folder that `combine_adapters` wrote."""
    return str(_read_index(folder)["base"])


def _choose_owner(margins: Mapping[str, float]) -> str:
    """The margins are sorted, the largest first."""
    for owner, margin in margins.items():
        if margin > 0:
            return owner
    return BASE_MODEL


# ---------------------------------------------------------------- the base model and its states


def _pin_base_model(base: str) -> str:
    """Downloads the base model. Returns `owner/name@commit`, or its absolute path."""
    folder, hub_name = resolve_model(base, with_weights=True)
    if (folder / ADAPTER_CONFIG).is_file():
        raise ConfigError(
            f"{base} is an adapter itself; 'decentra pull --merge' writes a whole model"
        )
    return hub_name or str(folder.resolve())


def _load_encoder(base: str, load: LoadModel) -> QuestionEncoder:
    folder, _ = resolve_model(base, with_weights=False)
    return QuestionEncoder(load_tokenizer(folder), load(base))


def _encode_examples(
    encoder: QuestionEncoder,
    example_files: Mapping[str, Path],
) -> tuple[dict[str, Tensor], dict[str, float]]:
    """Returns the tensors for `STATES_FILE`, and each owner's threshold."""
    general = [encoder.encode(question) for question in GENERAL_QUESTIONS]
    general_lengths = [len(question_ND) for question_ND in general]
    mean_D = torch.cat(general).mean(dim=0)
    general_GD = torch.cat(general) - mean_D
    scorer = QuestionScorer(general_GD)

    tensors = {_MEAN_KEY: mean_D, _GENERAL_KEY: general_GD.half()}
    thresholds = {}
    for owner, path in example_files.items():
        examples = [encoder.encode(question) - mean_D for question in _read_examples(path)]
        thresholds[owner] = scorer.calibrate_threshold(general_lengths, examples)
        for number, example_MD in enumerate(examples):
            tensors[f"{owner}/{number}"] = example_MD.half()
    return tensors, thresholds


def _is_example_of(owner: str, key: str) -> bool:
    return key.startswith(f"{owner}/")


def _parse_example_spec(spec: str) -> tuple[str, Path]:
    owner, _, path = spec.partition("=")
    return owner, expand_path(path)


def _read_examples(path: Path) -> list[str]:
    """Returns an even sample of the lines of a text, or of the first user message of each chat."""
    report = RowReport()
    num_questions = 0
    sample: list[tuple[int, str]] = []
    draw = random.Random(0)
    for row in read_rows([path], report, ColumnMap(text="text")):
        report.add(row.origin, skip_reason=row.skip_reason)
        texts = [row.question] if row.question else row.values.get("text", "").splitlines()
        for question in (text for text in texts if len(text.split()) > 1):
            # Reservoir sampling: Vitter, ACM TOMS 11 (1985), algorithm R.
            if num_questions < MAX_EXAMPLES:
                sample.append((num_questions, question))
            elif (place := draw.randint(0, num_questions)) < MAX_EXAMPLES:
                sample[place] = (num_questions, question)
            num_questions += 1
    if report.unread or report.left_out:
        activity.print_line(str(report))
    if not sample:
        raise ConfigError(f"{path} has no question of two words or more")
    if num_questions > len(sample):
        activity.print_line(
            f"{path}: routing uses {len(sample)} of its {num_questions:,} questions, "
            "sampled evenly from the whole file"
        )
    return [question for _, question in sorted(sample)]


# ---------------------------------------------------------------- adapters


def _parse_adapter_spec(spec: str) -> tuple[str, Path]:
    """Returns the owner, and the adapter's folder on this machine."""
    if "=" not in spec or expand_path(spec).exists():
        owner = re.sub(r"[^\w-]+", "-", Path(spec).resolve().name)
        return owner[:MAX_OWNER_CHARACTERS], download_adapter(spec)
    owner, _, location = spec.partition("=")
    if not _OWNER.fullmatch(owner):
        raise ConfigError(f"--expert {spec}: a name has letters, digits, '-' and '_' only")
    return owner, download_adapter(location or spec)


def _check_is_lora(folder: Path) -> None:
    has_config = (folder / ADAPTER_CONFIG).is_file()
    config = read_json(folder / ADAPTER_CONFIG) if has_config else {}
    is_plain_lora = config.get("peft_type") == "LORA" and config.get("bias") == "none"
    if not is_plain_lora or not (folder / ADAPTER_WEIGHTS).is_file():
        raise ConfigError(
            f"{folder} is no LoRA adapter of PEFT with weights in safetensors and bias='none'"
        )


def _check_adapters_fit(model: Model, folders: Iterable[Path]) -> None:
    """Loads all adapters into the base model."""
    for number, folder in enumerate(folders):
        model = add_isolated_adapter(model, folder, _peft_name(number))


def _peft_name(number: int) -> str:
    """An owner's name will not do: it may be a part of another one, or of PEFT's own names."""
    return f"owner_{number}_"


def _copy_adapter(source: Path, target: Path) -> None:
    sanitiser.write(target, {ADAPTER_CONFIG: sanitiser.read(source, ADAPTER_CONFIG)})
    write_prompt_format(target, read_prompt_format(source))
    for name in (ADAPTER_WEIGHTS, README_FILE):
        if (source / name).is_file():
            shutil.copyfile(source / name, target / name)


# ---------------------------------------------------------------- the index


def _read_index(folder: Path) -> dict[str, Any]:
    if not has_routed_adapters(folder):
        raise ConfigError(
            f"{folder} is not a model with several adapters; 'decentra model add-expert' makes one"
        )
    index = read_json(folder / INDEX_FILE)
    adapters = index.get("parts")
    if not isinstance(adapters, dict) or not all(map(_OWNER.fullmatch, adapters)):
        raise IntegrityError(
            f"{folder / INDEX_FILE} is damaged, or names files outside of its folder"
        )
    return index


def _write_index_and_states(
    folder: Path, index: dict[str, Any], tensors: dict[str, Tensor]
) -> None:
    save_tensors(folder / STATES_FILE, tensors)
    (folder / INDEX_FILE).write_text(json.dumps(index, indent=1, sort_keys=True))
