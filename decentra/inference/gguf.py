"""Converts a model to GGUF with the converter in the user's clone of llama.cpp.

The converter does all the work. It is subclassed, as in llama.cpp's `convert_lora_to_gguf.py`, so
that it also accepts the tokenizers of models that were trained from scratch. The chat template in
the file is the trained prompt format.
"""

import importlib
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.files import INDEX_FILE, README_FILE, TensorFiles
from decentra.inference.serving import CLONE_COMMAND, open_trained_format
from decentra.inference.trained_template import adds_bos, jinja_template
from decentra.models.hf.dtypes import parse_dtype
from decentra.models.hf.gguf_tokenizer import UNKNOWN_RULES, find_pre_tokenizer, lacks_merges
from decentra.storage.files import explain_full_disk
from decentra.storage.output_folder import SCRATCH_PREFIX, check_writable
from decentra.train.rows.prompts import run_within_limits

# llama.cpp requires a merge. This one never applies, because UTF-8 text has no byte 0xFF.
_UNUSED_MERGE = "\xff \xff\n".encode()
_FILE_TYPES = {
    None: "GUESSED",
    torch.float32: "ALL_F32",
    torch.float16: "MOSTLY_F16",
    torch.bfloat16: "MOSTLY_BF16",
}


def convert_to_gguf(folder: Path, target: Path, llama_cpp: Path, dtype: str | None = None) -> None:
    """Writes a full model as a GGUF file.

    Args:
        folder: The model's folder. The converter sees only a sanitised copy.
        target: The file to create.
        llama_cpp: A clone of llama.cpp. Its Python code runs in this process.
        dtype: "float32", "float16" or "bfloat16". By default, the converter chooses a 16-bit type.

    Raises:
        ConfigError: `target` exists, the converter or one of its libraries is missing, or it does
            not support the model.
        IntegrityError: A file of the model fails validation, or is a link to outside its folder.
    """
    file_type = _FILE_TYPES[None if dtype is None else parse_dtype(dtype)]
    if os.path.lexists(target):
        raise ConfigError(f"{target} exists and will not be overwritten; remove it first")
    check_writable(target.parent)
    if not (llama_cpp / "conversion" / "base.py").is_file():
        raise ConfigError(
            f"--llama-cpp {llama_cpp} is not a recent clone of llama.cpp; get one with: "
            f"{CLONE_COMMAND}"
        )
    sanitiser.check_links(folder)  # The GGUF file would contain a linked file as its template.
    with TensorFiles(folder) as checkpoint:
        weights = [folder / name for name in checkpoint.files]
    encoder, prompt_format = open_trained_format(folder)
    tokenizer = encoder.tokenizer
    template = run_within_limits(lambda: jinja_template(encoder, prompt_format))
    has_bos = adds_bos(encoder, prompt_format)
    files = sanitiser.read_auxiliary_files(folder)
    for name in (INDEX_FILE, README_FILE):
        if (folder / name).is_file():
            files[name] = sanitiser.read(folder, name)
    if lacks_merges(tokenizer):
        files["merges.txt"] = _UNUSED_MERGE

    target.parent.mkdir(parents=True, exist_ok=True)
    with (
        sanitiser.view(files, weights) as view,
        TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=target.parent) as scratch,
        explain_full_disk(target.parent, "the model was not converted"),
        torch.inference_mode(),
    ):
        draft = Path(scratch) / "draft.gguf"
        try:
            converter = _converter_class(
                llama_cpp, view, find_pre_tokenizer(tokenizer), template, has_bos=has_bos
            )
            output_type = importlib.import_module("gguf").LlamaFileType[file_type]
            converter(view, output_type, draft, model_name=folder.resolve().name).write()
        except ModuleNotFoundError as error:
            raise ConfigError(
                f"llama.cpp's converter needs the Python package {error.name}; install it with pip"
            ) from None
        except (NotImplementedError, ValueError) as error:
            raise ConfigError(f"llama.cpp cannot convert {folder}: {error}") from None
        draft.rename(target)


def _converter_class(
    llama_cpp: Path, folder: Path, pre_tokenizer: str | None, template: str, *, has_bos: bool
) -> Any:
    """Returns llama.cpp's converter for the model in `folder`, with these tokenizer settings."""
    sys.path.insert(0, str(llama_cpp.resolve()))
    conversion = importlib.import_module("conversion")  # also puts the clone's `gguf` on the path
    settings = conversion.ModelBase.load_hparams(folder, is_mistral_format=False)
    architecture = conversion.get_model_architecture(settings, conversion.ModelType.TEXT)
    base: Any = conversion.get_model_class(architecture)

    class Converter(base):  # type: ignore[misc]
        model_arch = base.model_arch

        def get_vocab_base_pre(self, tokenizer: Any) -> Any:
            try:
                return pre_tokenizer or super().get_vocab_base_pre(tokenizer)
            except NotImplementedError:
                raise ConfigError(f"the tokenizer was not recognised. {UNKNOWN_RULES}") from None

        def set_vocab(self) -> None:
            super().set_vocab()
            # Set these last, because the converter has values of its own for some families.
            for key in ("tokenizer.chat_template", "tokenizer.ggml.add_bos_token"):
                self.gguf_writer.remove_key(key)
            self.gguf_writer.add_chat_template(template)
            self.gguf_writer.add_add_bos_token(has_bos)

    return Converter
