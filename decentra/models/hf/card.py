"""Writes Hugging Face model cards (README.md) and reads licence information from them.

Names and descriptions from a run are untrusted, so they are escaped to prevent injection of markup,
metadata or code. A card may be published, so it contains no URL or invite from the run.
"""

import json
import re
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from huggingface_hub import RepoCard
lazy import transformers

from decentra.config.manifest import MAX_LICENCE_CHARS
from decentra.errors import without_invites
from decentra.hub.files import BASE_FOLDER, CONFIG_FILE, README_FILE, WEIGHTS_FILE, read_json
from decentra.hub.licences import HUB_LICENCES, OTHER_LICENCE
from decentra.hub.sanitiser import ADAPTER_CONFIG, BASE_CONFIG, TOKENIZER_CONFIG
from decentra.hub.sentence_files import MODEL_SETTINGS_FILE

UNKNOWN_LICENCE = "unknown"  # the Hub's identifier for an unknown licence
MAX_FRONT_MATTER_CHARS = 1 << 16

_ANY_FOLDER = "`FOLDER` is the path of this folder, or its name on the Hugging Face Hub."
_LOCAL_FOLDER = (
    "`FOLDER` is the path of this folder. The base model is in its subfolder `base`, which "
    "`adapter_config.json` names by a relative path. Loaders that read that path work in the "
    "directory in which the model was pulled; elsewhere, update `base_model_name_or_path`."
)
_LICENCE_ID = re.compile(r"[a-z0-9][a-z0-9.+_-]{0,63}")
_NOT_IN_LICENCE_NAMES = re.compile(r"[^a-z0-9.]+")
_HUB_NAME = re.compile(r"\w[\w.-]{0,95}/\w[\w.-]{0,95}", re.ASCII)
_URL = re.compile(r"\b\w{1,16}://\S*[^\s.,;)]")
_NUMBER = re.compile(r"[-+]?[0-9.,]*%?")
# Matches Markdown and HTML syntax, and characters that could trigger automatic linking.
_MARKUP = re.compile(r"[\\`*_{}\[\]<>#|~&!$@:]|^[-+=]|(?<=www)\.", re.IGNORECASE)


@dataclass(frozen=True)
class TrainingRecord:
    """The training summary in a model card. All strings are plain text.

    Attributes:
        num_rounds: The number of rounds that the exported weights were trained for.
        table: A header row, followed by one row per peer.
        note: The caption shown below the table.
        warning: A warning about what is missing from the exported model.
        stages: One sentence per training stage, describing its dataset and token count.
        contributors: The name and the accepted tokens of each contributor, most tokens first.
        contributors_note: The caption shown below the contributors.
    """

    num_rounds: int = 0
    table: Sequence[Sequence[str]] = ()
    note: str = ""
    warning: str = ""
    stages: Sequence[str] = ()
    contributors: Sequence[tuple[str, int]] = ()
    contributors_note: str = ""


@dataclass(frozen=True)
class ModelCard:
    """Model card information that cannot be read from the model's folder.

    Attributes:
        name: The run's name.
        description: The run's description.
        licence: The run's licence.
        base_model: The run's base model, as `owner/name[@commit]` on the Hub.
        model_class: The transformers class that was trained. Defaults to the class in config.json.
        training: The summary of training rounds and peers.
    """

    name: str = "model"
    description: str = ""
    licence: str = UNKNOWN_LICENCE
    base_model: str | None = None
    model_class: str | None = None
    training: TrainingRecord = TrainingRecord()


def write_card(folder: Path, card: ModelCard) -> None:
    """Writes README.md into a folder that already contains an exported model or adapter."""
    base_model = card.base_model
    has_modules = (folder / MODEL_SETTINGS_FILE).is_file()
    if has_modules:
        library = "sentence-transformers"
        name = read_json(folder / MODEL_SETTINGS_FILE).get("model_type", "SentenceTransformer")
        code = f"from sentence_transformers import {name}\n\nmodel = {name}(FOLDER)"
    elif (folder / ADAPTER_CONFIG).is_file():
        adapter = read_json(folder / ADAPTER_CONFIG)
        library = "peft"
        code = _peft_example(adapter)
        if (folder / BASE_CONFIG).is_file():
            code = _local_base_example(adapter, _configured_class(folder / BASE_FOLDER))
        if adapter.get("revision"):  # only base models on the Hub have a revision
            base_model = adapter["base_model_name_or_path"]
    else:
        library, code = _model_example(card.model_class or _configured_class(folder))
    if (folder / TOKENIZER_CONFIG).is_file() and not has_modules:
        code = f"from transformers import AutoTokenizer\n{code}"
        code += "\ntokenizer = AutoTokenizer.from_pretrained(FOLDER)"

    sections = [
        front_matter(library, card.licence.split(", "), base_model),
        f"# {escape(card.name)}",
        escape(_without_links(card.description)),
        *_training_sections(card.training),
        "## Use",
        _LOCAL_FOLDER if (folder / BASE_CONFIG).is_file() else _ANY_FOLDER,
        f"```python\n{code}\n```",
        *_contributor_sections(card.training),
    ]
    text = "\n\n".join(section for section in sections if section)
    (folder / README_FILE).write_text(f"{text}\n", encoding="utf-8")


def front_matter(library: str, licences: Sequence[str], base_model: str | None = None) -> str:
    """Returns the YAML front matter of a model card.

    Args:
        library: The library that loads the model.
        licences: The licences. Those that the Hub does not list become "other", and are named in
            `license_name`.
        base_model: The base model. It is omitted unless it has the form `owner/name[@commit]`.
    """
    names = [name.lower() for name in licences]
    ids = [name if name in HUB_LICENCES else OTHER_LICENCE for name in names]
    words = list(dict.fromkeys(map(_yaml_string, ids)))
    licence = words[0] if len(words) == 1 else f"[{', '.join(words)}]"
    lines = [f"library_name: {library}", f"license: {licence}"]
    unlisted = _without_links(" and ".join(name for name in names if name not in HUB_LICENCES))
    if licence_name := _NOT_IN_LICENCE_NAMES.sub("-", unlisted).strip("-."):
        lines.append(f"license_name: {_yaml_string(licence_name)}")
    base_name = (base_model or "").partition("@")[0]
    if _HUB_NAME.fullmatch(base_name):
        lines.append(f"base_model: {base_name}")
    return "\n".join(["---", *lines, "tags: [decentra]", "---"])


def escape(text: str) -> str:
    """Escapes text so that Markdown renders it literally on a single line."""
    printable = "".join(char if char.isprintable() else " " for char in text)
    return _MARKUP.sub(lambda match: f"&#{ord(match[0])};", printable.strip())


def read_licences(folder: Path) -> list[str]:
    """Returns the licences in a folder's model card, with `license_name` in place of "other"."""
    metadata = _read_metadata(folder)
    licence_field = metadata.get("license")
    values = licence_field if isinstance(licence_field, list) else [licence_field]
    name = metadata.get("license_name")
    if isinstance(name, str) and _LICENCE_ID.fullmatch(name.lower()):
        values = [name if value == OTHER_LICENCE else value for value in values]
    return [
        licence
        for licence in values
        if isinstance(licence, str) and _LICENCE_ID.fullmatch(licence.lower())
    ]


def describe_licences(folder: Path) -> str:
    """Returns the licences as Markdown, including the name and URL of any custom licence."""
    metadata = _read_metadata(folder)
    custom = [
        f"{metadata[key]!s:.200}" for key in ("license_name", "license_link") if key in metadata
    ]
    return escape(", ".join(dict.fromkeys([*read_licences(folder), *custom])) or UNKNOWN_LICENCE)


def read_licence(*folders: Path) -> str | None:
    """Returns the folders' licences as a comma-separated string, or None if there are none."""
    text = ", ".join(
        dict.fromkeys(licence for folder in folders for licence in read_licences(folder))
    )
    return OTHER_LICENCE if len(text) > MAX_LICENCE_CHARS else text or None


def read_base_model(folder: Path) -> str | None:
    """Returns the Hub base model listed in a model card written by `decentra pull`, or None."""
    match _read_metadata(folder):
        case {"base_model": str(name), "tags": ["decentra", *_]} if _HUB_NAME.fullmatch(name):
            return name
    return None


def _read_metadata(folder: Path) -> dict[str, Any]:
    """Returns the model card's metadata. Warns and returns an empty dict if parsing fails."""
    if not (folder / README_FILE).is_file():
        return {}
    with (folder / README_FILE).open(encoding="utf-8-sig", errors="replace") as file:
        start = file.read(MAX_FRONT_MATTER_CHARS).lstrip()
    if not start.startswith("---\n"):
        return {}
    try:
        block = start[: start.index("\n---")]
        if any(isinstance(token, yaml.AliasToken) for token in yaml.scan(block)):
            raise ValueError("aliases could expand without bound")
        data: Any = RepoCard(f"{block}\n---").data
        return dict(data.to_dict())
    except Exception as error:  # malicious YAML can raise many exception types
        warnings.warn(
            f"the metadata of a model card cannot be read ({type(error).__name__}), so its "
            "licence is unknown; check the licence manually",
            stacklevel=1,
        )
        return {}


def _yaml_string(word: str) -> str:
    """Quotes a string such as "1.0" or "no" that YAML would parse as a number, boolean or null."""
    is_other_type = word[0].isdigit() or word in ("null", "true", "false", "yes", "no", "on", "off")
    return json.dumps(word) if is_other_type else word


def _training_sections(training: TrainingRecord) -> list[str]:
    summary = f"Trained with decentra, up to round {training.num_rounds}."
    if training.warning:
        summary += f" **{escape(training.warning)}**"
    if training.stages:
        stages = map(_without_links, training.stages)
        summary += "\n\n" + "\n".join(f"- {escape(stage)}" for stage in stages)
    if len(training.table) < 2:
        return ["## Training", summary]
    return ["## Training", summary, _format_table(training.table), escape(training.note)]


def _contributor_sections(training: TrainingRecord) -> list[str]:
    if not training.contributors:
        return []
    table = [("rank", "contributor", "accepted tokens")]
    for rank, (name, num_tokens) in enumerate(training.contributors, start=1):
        table.append((str(rank), name, f"{num_tokens:,}"))
    return ["## Contributors", _format_table(table), escape(training.contributors_note)]


def _format_table(table: Sequence[Sequence[str]]) -> str:
    header, *rows = [f"| {' | '.join(map(_escape_cell, cells))} |" for cells in table]
    return "\n".join([header, "|---" * len(table[0]) + "|", *rows])


def _without_links(text: str) -> str:
    """Removes URLs and invites, which were meant for the run's peers and may grant access."""
    return _URL.sub("(link omitted)", without_invites(text))


def _escape_cell(text: str) -> str:
    return text if _NUMBER.fullmatch(text) else escape(text)


def _configured_class(folder: Path) -> str:
    if not (folder / CONFIG_FILE).is_file():
        return ""
    match read_json(folder / CONFIG_FILE).get("architectures"):
        case [str(name), *_] if name.isidentifier():
            return name
    return ""


def _model_example(class_name: str) -> tuple[str, str]:
    """Returns the library name and example code for loading a full (non-adapter) model."""
    if not class_name:
        load = f'model.load_state_dict(safetensors.torch.load_file(f"{{FOLDER}}/{WEIGHTS_FILE}"))'
        return "pytorch", f"import safetensors.torch\n\n{load}"
    load = f"model = {class_name}.from_pretrained(FOLDER)"
    if not hasattr(transformers, class_name):  # the class is user-defined
        return "transformers", load
    return "transformers", f"from transformers import {class_name}\n\n{load}"


def _peft_example(config: Mapping[str, Any]) -> str:
    def example(class_name: str, arguments: str) -> str:
        return f"from peft import {class_name}\n\nmodel = {class_name}.from_pretrained({arguments})"

    names_base = bool(config["base_model_name_or_path"])
    if names_base and config.get("task_type") == "CAUSAL_LM":
        return example("AutoPeftModelForCausalLM", "FOLDER")
    if names_base and config.get("auto_mapping"):
        return example("AutoPeftModel", "FOLDER")
    return example("PeftModel", "BASE_MODEL, FOLDER")


def _local_base_example(config: Mapping[str, Any], saved_class: str) -> str:
    """Returns code that loads an adapter onto the base model in its folder, from any directory."""
    name = "AutoModelForCausalLM" if config.get("task_type") == "CAUSAL_LM" else saved_class
    imports = f"from transformers import {name}\n" if hasattr(transformers, name) else ""
    return (
        f"from peft import PeftModel\n{imports}\n"
        f'base = {name}.from_pretrained(f"{{FOLDER}}/{BASE_FOLDER}")\n'
        "model = PeftModel.from_pretrained(base, FOLDER)"
    )
