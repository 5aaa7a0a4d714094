"""Validates model files from a run, the Hugging Face Hub or a local folder against allowlists.

Model files are untrusted: a crafted file could make transformers execute code or read other local
files. The allowlists cover file names and the keys and values in each JSON file. Anything that is
not allowlisted is dropped with a warning. If dropping an entry would change the model's output, the
whole file is rejected instead.

decentra calls `sanitise` on each file before writing it. transformers and PEFT are never given the
original folder, only a temporary copy created by `view`, so they cannot load a file or key that
failed validation. Auxiliary files are the small files that accompany the weights, such as the
tokenizer and the licence.
"""

import dataclasses
import json
import os
import re
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, get_args

lazy import transformers
lazy from peft import PEFT_TYPE_TO_CONFIG_MAPPING

from decentra.config import ADAPTER
from decentra.config.prompt_format import PromptFormat, PromptKind
from decentra.errors import IntegrityError
from decentra.hub.config_keys import Json, all_text_matches, filter_config, filter_plain_entries
from decentra.hub.files import (
    BASE_FOLDER,
    CONFIG_FILE,
    EMBEDDINGS_FILE,
    INDEX_FILE,
    PROVENANCE_FILES,
    ROW_ARGUMENTS_FILE,
    is_weights_name,
    parse_json,
)
from decentra.hub.generation_keys import is_generation_setting
from decentra.hub.sentence_files import is_sentence_file, parse_sentence_file
from decentra.runtime.units import format_truncated_list

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
GENERATION_CONFIG = "generation_config.json"
BASE_CONFIG = f"{BASE_FOLDER}/{CONFIG_FILE}"  # A base model is exported alongside its adapter.
BASE_GENERATION_CONFIG = f"{BASE_FOLDER}/{GENERATION_CONFIG}"
TOKENIZER_FILE = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
TEMPLATE_FILE = "chat_template.jinja"
PROMPT_FORMAT_FILE = "prompt_format.json"
HELD_OUT_FILE = "held_out_rows.json"  # The validation rows of a run's public dataset.
UNTRAINED_TOKENS_FILE = "untrained_tokens.json"  # Those of the model that a run starts from.
PARENTS_FILE = "parents.json"  # The ancestry of the model that a run starts from.
TEMPLATES_FOLDER = "additional_chat_templates"
# The chat template of a model whose `TEMPLATE_FILE` was replaced for serving prompts unchanged.
ORIGINAL_TEMPLATE_FILE = f"{TEMPLATES_FOLDER}/before_training.jinja"
# This file maps each tensor of the exported model to its name in the run, its dtype and its shape.
EXPORTED_TENSORS_FILE = "names.json"
# This file stores the base model's tensor names, dtype and Hub repository name.
CHECKPOINT_FORMAT_FILE = "checkpoint_format.json"

MAX_FILE_BYTES = 64 << 20  # Applies to every file except weights.
MAX_SETTINGS_BYTES = 16 << 20  # Applies to JSON files other than vocabularies.
MAX_SMALL_FILES_BYTES = 256 << 20  # Total for non-weight files, which are held in memory.
MAX_RANK = 1024
MAX_NAMED_IN_WARNING = 12  # The maximum number of dropped keys or files listed in a warning.

# Tokenizers read these files as plain data. The names are from transformers' `vocab_files_names`.
_VOCABULARY_FILES = frozenset(
    {
        "bpe.codes",
        "byte_maps.json",
        "dict.txt",
        "emoji.json",
        "entity_vocab.json",
        "merges.txt",
        "prophetnet.tokenizer",
        "sentencepiece.bpe.model",
        "sentencepiece.model",
        "source.spm",
        "spiece.model",
        "spm.model",
        "spm_char.model",
        "target.spm",
        "tekken.json",
        "tiktoken.model",
        "tokenizer.model",
        "vocab-src.json",
        "vocab-tgt.json",
        "vocab.json",
        "vocab.txt",
    }
)
_TOKENIZER_SETTINGS = (TOKENIZER_CONFIG, "special_tokens_map.json", "added_tokens.json")
_TEMPLATE = re.compile(rf"chat_template\.jinja|{TEMPLATES_FOLDER}/[\w-]{{1,64}}\.jinja", re.ASCII)
_LICENCE = re.compile(r"(LICEN[CS]E|NOTICE|USE_POLICY)([_-][A-Z]{1,20})?(\.txt|\.md)?", re.I | re.A)
_WORD = re.compile(r"[\w-]{0,64}", re.ASCII)
_HUB_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)
_ANY_TEXT = re.compile(r".*", re.DOTALL)
# Libraries write these keys to every file, so they are dropped without a warning.
_SILENTLY_DROPPED_KEYS = {
    "_commit_hash",
    "_from_model_config",
    "_load_in_4bit",
    "_load_in_8bit",
    "_name_or_path",
    "auto_mapping",
    "is_llama_config",
    "is_local",
    "js_config",  # Matches the last component of "transformers.js_config".
    "local_files_only",
    "megatron_core",
    "name_or_path",
    "prompt_tuning_init",
    "rope_interleaved",
}


# ---------------------------------------------------------------- file names


def is_template_file(name: str) -> bool:
    """Returns whether `name` is the name of a chat template file."""
    return _TEMPLATE.fullmatch(name) is not None


def is_tokenizer_file(name: str) -> bool:
    """Returns whether `name` is the name of a tokenizer or chat template file."""
    is_listed = name in (TOKENIZER_FILE, *_TOKENIZER_SETTINGS) or name in _VOCABULARY_FILES
    return is_listed or is_template_file(name)


def is_licence_file(name: str) -> bool:
    """Returns whether `name` is the name of a licence, notice or usage policy file."""
    return _LICENCE.fullmatch(name) is not None


def is_auxiliary_file(name: str) -> bool:
    """Returns whether `name` is an allowed config, tokenizer or licence file of a model."""
    is_settings = name in _FILTERS and name not in (INDEX_FILE, ADAPTER_CONFIG, *_RUN_ONLY_FILES)
    return is_settings or is_tokenizer_file(name) or is_licence_file(name)


def is_run_file(name: str) -> bool:
    """Returns whether a peer is allowed to download a file with this name from a run."""
    is_listed = name in (INDEX_FILE, *_RUN_ONLY_FILES) or is_sentence_file(name)
    return is_listed or is_auxiliary_file(name) or is_weights_name(name)


def warn_dropped(message: str, names: Iterable[str]) -> None:
    """Emits a warning that lists the dropped files or keys, if there are any.

    Args:
        message: The warning text that precedes the list of names.
        names: The dropped file names or dotted key paths.
    """
    names = [name for name in names if name.rpartition(".")[2] not in _SILENTLY_DROPPED_KEYS]
    if not names:
        return
    name_list = format_truncated_list([f"{name!r:.80}" for name in names], MAX_NAMED_IN_WARNING)
    warnings.warn(f"{message}: {name_list}", stacklevel=1)


# ---------------------------------------------------------------- contents


def sanitise(name: str, data: bytes) -> bytes:
    """Validates a non-weight file and returns contents that are safe to write or load.

    Configuration files are parsed, filtered and serialized again.

    Args:
        name: The file name, relative to the model folder or as listed in the run's configuration.
        data: The file contents.

    Raises:
        IntegrityError: If the file is too large or malformed, or if filtering it would change
            the model's output.
    """
    _check_size(name, len(data))
    origin = f"the model's {name}"
    if name == TOKENIZER_FILE:
        _check_tokenizer(parse_json(data, origin))
    if is_sentence_file(name):
        return _encode(name, parse_sentence_file(name, data))
    if name not in _FILTERS:
        return data
    dropped: list[str] = []
    values = parse_json(data, origin)
    try:
        allowed = _FILTERS[name](values, dropped)
    except RecursionError:
        raise IntegrityError(f"{origin} is nested too deeply") from None
    note = _version_note(values)
    warn_dropped(f"{name}{note}: ignoring unknown keys", dropped)
    return _encode(name, allowed)


def _encode(name: str, values: object) -> bytes:
    """Serializes `values` as indented JSON. Raises IntegrityError above the file's size limit."""
    # The size is checked incrementally, because indentation can make deeply nested lists
    # hundreds of times larger.
    data = bytearray()
    limit = _max_bytes(name)
    for piece in json.JSONEncoder(indent=2).iterencode(values):
        data += piece.encode()
        if len(data) > limit:
            raise IntegrityError(f"the model's {name} is too long; expected {limit} bytes at most")
    return bytes(data)


def read(folder: Path, name: str) -> bytes:
    """Reads a file from `folder` and returns its sanitised contents.

    Raises:
        IntegrityError: If the file fails validation.
        OSError: If the file cannot be read.
    """
    _check_size(name, (folder / name).stat().st_size)
    return sanitise(name, (folder / name).read_bytes())


def read_auxiliary_files(
    folder: Path,
    is_wanted: Callable[[str], bool] = is_auxiliary_file,
) -> dict[str, bytes]:
    """Returns the sanitised contents of the auxiliary files in a folder, keyed by file name.

    An `ORIGINAL_TEMPLATE_FILE` is returned as the chat template, with which training continues.

    Args:
        folder: The model folder.
        is_wanted: A predicate on file names that selects which auxiliary files to read.

    Raises:
        IntegrityError: If a selected file fails validation.
    """
    paths = sorted([*folder.glob("*"), *folder.glob(f"{TEMPLATES_FOLDER}/*")])
    names = [path.relative_to(folder).as_posix() for path in paths if path.is_file()]
    files = {
        name: read(folder, name) for name in names if is_auxiliary_file(name) and is_wanted(name)
    }
    if ORIGINAL_TEMPLATE_FILE in files:
        files[TEMPLATE_FILE] = files.pop(ORIGINAL_TEMPLATE_FILE)
    return files


def check_links(folder: Path) -> None:
    """Raises IntegrityError if a model file is a symlink that points outside `folder`.

    Only the files that decentra copies are checked. Copying through such a link would leak other
    local files. Links from a snapshot in the Hub cache to the cache's `blobs` folder are allowed.
    """
    root = folder.resolve()
    is_snapshot = root.match("models--*/snapshots/*")
    blob_folders = [parent / "blobs" for parent in root.parents[1:3]] if is_snapshot else []
    other_copied = (*PROVENANCE_FILES, ROW_ARGUMENTS_FILE, ADAPTER_WEIGHTS, EMBEDDINGS_FILE)
    for path in [*folder.glob("*"), *folder.glob(f"{TEMPLATES_FOLDER}/*")]:
        name = path.relative_to(folder).as_posix()
        real_path = Path(os.path.realpath(path))
        is_copied = is_auxiliary_file(name) or name in other_copied
        if is_copied and not any(map(real_path.is_relative_to, [root, *blob_folders])):
            raise IntegrityError(
                f"{path} is a symlink to a path outside the folder; replace it with a copy"
            )


def write(folder: Path, files: Mapping[str, bytes]) -> None:
    """Writes already sanitised files to `folder`, creating directories as needed."""
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


@contextmanager
def view(files: Mapping[str, bytes], weights: Iterable[Path] = ()) -> Iterator[Path]:
    """Yields a temporary folder that contains sanitised `files` and symlinks to `weights`."""
    with tempfile.TemporaryDirectory(prefix="decentra-") as temporary:
        write(Path(temporary), files)
        for path in weights:
            (Path(temporary) / path.name).symlink_to(path.absolute())
        yield Path(temporary)


def _max_bytes(name: str) -> int:
    is_settings = name in _FILTERS and name not in (
        INDEX_FILE,
        EXPORTED_TENSORS_FILE,
        CHECKPOINT_FORMAT_FILE,
    )
    return MAX_SETTINGS_BYTES if is_settings or is_sentence_file(name) else MAX_FILE_BYTES


def _check_size(name: str, num_bytes: int) -> None:
    limit = _max_bytes(name)
    if num_bytes > limit:
        raise IntegrityError(f"the model's {name} has {num_bytes} bytes; expected {limit} at most")


def _version_note(values: Json) -> str:
    """Returns a note for the warning if a newer transformers version wrote the file, or "".

    The newer version may use keys that the installed version does not recognise.
    """

    def major_minor(version: Any) -> list[int]:
        return [int(number) for number in re.findall(r"\d{1,4}", str(version), re.ASCII)[:2]]

    file_version = major_minor(values.get("transformers_version"))
    if file_version <= major_minor(transformers.__version__):
        return ""
    return (
        f" is from transformers {'.'.join(map(str, file_version))}; upgrade from "
        f"{transformers.__version__}, or the model's output may differ"
    )


def _select(values: Json, passes: Callable[[str, Any], bool], dropped: list[str]) -> Json:
    allowed = {key: value for key, value in values.items() if passes(key, value)}
    dropped += [key for key in values if key not in allowed]
    return allowed


# ---------------------------------------------------------------- tokenizers

_TOKENIZER_CLASS = re.compile(r"\w+(Tokenizer|TokenizerFast|Backend)", re.ASCII)
_TOKEN_FIELDS = {"content", "lstrip", "rstrip", "normalized", "single_word", "special", "__type"}
_TOKEN_LISTS = ("additional_special_tokens", "extra_special_tokens")
_TOKEN_TABLES = ("added_tokens_decoder", "extra_special_tokens", "model_specific_special_tokens")
_TOKENIZER_NUMBERS = ("model_max_length", "max_len", "extra_ids", "offset", "vocab_size")
_TOKENIZER_WORDS = (
    "backend",
    "errors",
    "language",
    "model_input_names",
    "padding_side",
    "prepend_scheme",
    "processor_class",
    "src_lang",
    "task",
    "tgt_lang",
    "truncation_side",
)
_TOKENIZER_FLAGS = (
    "add_bos_token",
    "add_eos_token",
    "add_prefix_space",
    "clean_up_tokenization_spaces",
    "do_basic_tokenize",
    "do_lower_case",
    "fix_mistral_regex",
    "keep_accents",
    "legacy",
    "remove_space",
    "sanitise_control_tokens",
    "spaces_between_special_tokens",
    "split_by_punct",
    "split_special_tokens",
    "strip_accents",
    "tokenize_chinese_chars",
    "trim_offsets",
    "use_default_system_prompt",
)


def _check_tokenizer(values: Json) -> None:
    """Raises IntegrityError unless the vocabulary and merges are stored inline or are absent."""
    # transformers would interpret a string in place of the vocabulary as a file path.
    model = values.get("model")
    has_tables = isinstance(model, dict) and all(
        isinstance(model.get(key), dict | list | None) for key in ("vocab", "merges")
    )
    if not has_tables:
        raise IntegrityError(f"the model's {TOKENIZER_FILE} has no vocabulary; download it again")


def _is_token(value: Any) -> bool:
    if isinstance(value, dict):
        return value.keys() <= _TOKEN_FIELDS and isinstance(value.get("content"), str)
    return isinstance(value, str | None)


def _is_template(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_is_named_template, value))
    return isinstance(value, str | None)


def _is_named_template(value: Any) -> bool:
    """Returns whether `value` is a named chat template whose name is safe in a file name."""
    # `save_pretrained` derives a file name from the template name.
    if not isinstance(value, dict) or not isinstance(value.get("template"), str):
        return False
    return is_template_file(f"{TEMPLATES_FOLDER}/{value.get('name')}.jinja")


def _is_tokenizer_setting(key: str, value: Any) -> bool:
    if key in _TOKENIZER_FLAGS:
        return isinstance(value, bool | None)
    if key in _TOKENIZER_NUMBERS:
        return isinstance(value, int | float | None)
    if key in _TOKENIZER_WORDS:
        return not isinstance(value, dict) and all_text_matches(value, _WORD)
    if key in _TOKEN_LISTS and isinstance(value, list):
        return all(map(_is_token, value))
    if key in _TOKEN_TABLES and isinstance(value, dict):
        has_token_names = all(name.isdecimal() or name.endswith("_token") for name in value)
        return has_token_names and all(map(_is_token, value.values()))
    if key == "tokenizer_class":
        return isinstance(value, str) and all_text_matches(value, _TOKENIZER_CLASS)
    if key == "chat_template":
        return _is_template(value)
    if key == "chat_control_tokens":
        return all_text_matches(value, _ANY_TEXT)
    return key.endswith("_token") and _is_token(value)


def _filter_tokenizer_config(values: Json, dropped: list[str]) -> Json:
    return _select(values, _is_tokenizer_setting, dropped)


def _filter_added_tokens(values: Json, dropped: list[str]) -> Json:
    return _select(values, lambda _token, token_id: isinstance(token_id, int), dropped)


# ---------------------------------------------------------------- generation and processors


def _filter_generation_config(values: Json, dropped: list[str]) -> Json:
    return _select(values, is_generation_setting, dropped)


def _filter_prompt_format(values: Json, dropped: list[str]) -> Json:
    names = {field.name for field in dataclasses.fields(PromptFormat)}
    known_values = _select(values, lambda key, _value: key in names, dropped)
    has_flags = all(
        isinstance(known_values[key], bool | None) for key in known_values.keys() - {"kind"}
    )
    if known_values.get("kind") not in get_args(PromptKind) or not has_flags:
        raise IntegrityError(
            f"the model's {PROMPT_FORMAT_FILE}: expected a valid 'kind' and boolean flags, "
            f"got {known_values!r:.200}; download the model again"
        )
    return known_values


def _filter_processor_config(values: Json, dropped: list[str]) -> Json:
    """Filters a processor config, keeping special tokens and entries with plain values."""
    # decentra never loads a processor, but users of an exported multimodal model need one.
    tokens = {}
    others = {}
    for key, value in values.items():
        if key.endswith("_token") and isinstance(value, str):
            tokens[key] = value
        else:
            others[key] = value
    return filter_plain_entries(others, None, dropped) | tokens


# ---------------------------------------------------------------- adapters

# Other adapter types are excluded because they load files or repositories listed in their config.
ADAPTER_TYPES = (
    "LORA",
    "ADALORA",
    "IA3",
    "LN_TUNING",
    "LOHA",
    "LOKR",
    "OFT",
    "VERA",
    "PREFIX_TUNING",
    "PROMPT_TUNING",
)
# Maps each key that may contain strings or objects to the pattern that its strings must match.
# A pattern of None disallows strings.
_ADAPTER_TEXT_PATTERNS = {
    "alpha_pattern": None,
    "base_model_name_or_path": _ANY_TEXT,
    "bias": _WORD,
    "exclude_modules": _ANY_TEXT,
    "feedforward_modules": _ANY_TEXT,
    "init_lora_weights": _WORD,
    "layers_pattern": _ANY_TEXT,
    "modules_to_save": _ANY_TEXT,
    "peft_type": _WORD,
    "peft_version": _ANY_TEXT,
    "rank_pattern": None,
    "revision": _HUB_NAME,
    "target_modules": _ANY_TEXT,
    "target_parameters": _ANY_TEXT,
    "task_type": _WORD,
    "trainable_token_indices": None,
}
# These keys do not affect the adapter's output.
_ADAPTER_METADATA = ("auto_mapping", "eva_config", "runtime_config")


def _filter_adapter_config(values: Json, dropped: list[str]) -> Json:
    peft_type = values.get("peft_type")
    if peft_type not in ADAPTER_TYPES:
        raise IntegrityError(
            f"expected an adapter of type {', '.join(ADAPTER_TYPES)}, got {peft_type!r:.40}"
        )
    rank = values.get("r", 1)
    if not isinstance(rank, int) or not 1 <= rank <= MAX_RANK:
        raise IntegrityError(f"expected an adapter of rank 1 to {MAX_RANK}, got {rank!r:.40}")
    fields = {field.name for field in dataclasses.fields(PEFT_TYPE_TO_CONFIG_MAPPING[peft_type])}

    def passes(key: str, value: Any) -> bool:
        if key not in fields or key in _ADAPTER_METADATA:
            return False
        if key not in _ADAPTER_TEXT_PATTERNS and isinstance(value, dict) and value:
            raise IntegrityError(
                f"the adapter has a {key}, which decentra does not support; use a plain adapter"
            )
        return all_text_matches(value, _ADAPTER_TEXT_PATTERNS.get(key))

    # PEFT writes null for dozens of unset options. Unknown null options are dropped silently.
    unknown_nulls = {key for key in values if values[key] is None and not passes(key, None)}
    settings = {key: value for key, value in values.items() if key not in unknown_nulls}
    return _select(settings, passes, dropped)


def _filter_run_adapter_config(values: Json, dropped: list[str]) -> Json:
    """Filters a run's adapter config, allowing a Hub base model but never a local path."""
    if not _is_hub_name(values.get("base_model_name_or_path")):
        values = values | {"base_model_name_or_path": None}
    elif not _is_hub_name(values.get("revision")):
        # Without a revision, a local folder with the same name would be loaded.
        values = values | {"revision": "main"}
    return _filter_adapter_config(values, dropped)


def _is_hub_name(value: Any) -> bool:
    return isinstance(value, str) and _HUB_NAME.fullmatch(value) is not None


# ---------------------------------------------------------------- lists of tensors

_TENSOR_DTYPE = re.compile(r"(b?float|u?int|complex)\d+|bool")


def _filter_index(values: Json, _dropped: list[str]) -> Json:
    """Filters a weight index. Raises IntegrityError unless every shard is a safetensors file."""
    # transformers would unpickle a shard whose name does not end in .safetensors.
    shards = values.get("weight_map")
    if not isinstance(shards, dict) or not all(map(is_weights_name, shards.values())):
        raise IntegrityError(
            f"the model's {INDEX_FILE} has no weight_map of file names that end in .safetensors"
        )
    metadata = values.get("metadata")
    numbers = filter_plain_entries(metadata, (), []) if isinstance(metadata, dict) else {}
    return {"metadata": numbers, "weight_map": shards}


def _filter_exported_tensors(values: Json, _dropped: list[str]) -> Json:
    for key, entry in values.items():
        if not _is_exported_tensor(entry):
            raise IntegrityError(
                f"the run's {EXPORTED_TENSORS_FILE} has no name, dtype and shape for {key!r:.80}"
            )
    return values


def _is_exported_tensor(entry: Any) -> bool:
    match entry:
        case [str(), str(dtype), list(shape)]:
            is_shape = all(isinstance(size, int) and size >= 0 for size in shape)
            return is_shape and _TENSOR_DTYPE.fullmatch(dtype) is not None
    return False


def _filter_checkpoint_format(values: Json, _dropped: list[str]) -> Json:
    match values:
        case {"names": list(names), "dtype": str(dtype)}:
            if all(isinstance(name, str) for name in names):
                hub = values.get("hub")
                return {"names": names, "dtype": dtype, "hub": hub if _is_hub_name(hub) else None}
    raise IntegrityError(f"the run's {CHECKPOINT_FORMAT_FILE} has no tensor names and dtype")


_RUN_ONLY_FILES = (
    HELD_OUT_FILE,
    PARENTS_FILE,
    UNTRAINED_TOKENS_FILE,
    ADAPTER,
    EXPORTED_TENSORS_FILE,
    CHECKPOINT_FORMAT_FILE,
    BASE_CONFIG,
    BASE_GENERATION_CONFIG,
)
# Each filter returns the allowed entries and appends the dropped key paths to its list argument.
_FILTERS: dict[str, Callable[[Json, list[str]], Json]] = {
    CONFIG_FILE: filter_config,
    GENERATION_CONFIG: _filter_generation_config,
    BASE_CONFIG: filter_config,
    BASE_GENERATION_CONFIG: _filter_generation_config,
    PROMPT_FORMAT_FILE: _filter_prompt_format,
    TOKENIZER_CONFIG: _filter_tokenizer_config,
    "special_tokens_map.json": _filter_tokenizer_config,  # transformers accepts any key here.
    "chat_template.json": _filter_tokenizer_config,
    "added_tokens.json": _filter_added_tokens,
    "preprocessor_config.json": _filter_processor_config,
    "processor_config.json": _filter_processor_config,
    "video_preprocessor_config.json": _filter_processor_config,
    ADAPTER_CONFIG: _filter_adapter_config,
    ADAPTER: _filter_run_adapter_config,
    INDEX_FILE: _filter_index,
    EXPORTED_TENSORS_FILE: _filter_exported_tensors,
    CHECKPOINT_FORMAT_FILE: _filter_checkpoint_format,
}
