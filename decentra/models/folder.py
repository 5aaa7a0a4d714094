"""Opens and saves the folder of a whole model, for the commands that make one from others."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from torch import Tensor

from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE
from decentra.models.checkpoints import (
    CheckpointReader,
    ReadTensor,
    tensor_shapes,
    write_model,
)
from decentra.models.hf.export import with_older_rope_keys
from decentra.models.hf.pretrained import build_meta_model, check_is_causal_lm
from decentra.models.hf.quantization import saved_quantization

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


def open_checkpoint(folder: Path) -> CheckpointReader:
    """Opens the folder of a causal language model. Use the result in a `with` block.

    Raises:
        ConfigError: The folder holds no model that transformers knows, or a quantised one.
        IntegrityError: A file or a tensor is missing or damaged.
    """
    if not folder.is_dir():
        raise ConfigError(
            f"{folder} is no folder; give the folder of a Hugging Face model, "
            "such as one that 'decentra pull' wrote"
        )
    with ExitStack() as on_error:
        checkpoint = on_error.enter_context(CheckpointReader(folder))
        check_is_causal_lm(checkpoint.config)
        if saved_quantization(checkpoint.config) is not None:
            raise ConfigError(
                f"{folder} has quantised weights (quantization_config in its config.json); "
                "give the model in 16 or 32 bits"
            )
        on_error.pop_all()
    return checkpoint


def save_checkpoint(
    folder: Path,
    config: PreTrainedConfig,
    read: ReadTensor,
    files: Mapping[str, bytes] = {},
    *,
    named_like: Iterable[str] | None = None,
) -> None:
    """Writes a new folder that transformers loads. It gets its name only once it is complete.

    Args:
        folder: Must not exist, or be empty.
        config: The model's configuration, which becomes config.json.
        read: Returns each tensor of `tensor_shapes`, in the dtype in which it is to be written.
        files: The small files that go with the model, such as its tokenizer, by name.
        named_like: The tensor names in another checkpoint, whose convention is kept.

    Raises:
        ConfigError: The folder is not empty, or a tensor has the wrong shape.
    """
    check_target(folder)
    shapes = tensor_shapes(build_meta_model(config))

    def read_checked(name: str) -> Tensor:
        tensor = read(name).detach()
        if tuple(tensor.shape) != shapes[name]:
            raise ConfigError(f"{name}: expected shape {shapes[name]}, got {tuple(tensor.shape)}")
        return tensor

    config_file = sanitiser.sanitise(CONFIG_FILE, _serialize_config(config))
    with atomic_folder(folder) as draft:
        write_model(draft, config, read_checked, named_like=named_like)
        sanitiser.write(draft, {**files, CONFIG_FILE: config_file})


@contextmanager
def atomic_folder(folder: Path) -> Iterator[Path]:
    """Yields an empty folder that becomes `folder` if the block succeeds, and else is removed.

    Args:
        folder: Must not exist, or be empty. See `check_target`.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as temporary:
        draft = Path(temporary) / "draft"
        draft.mkdir()
        yield draft
        if folder.exists():
            folder.rmdir()
        draft.rename(folder)


def check_target(folder: Path) -> None:
    """Raises ConfigError if writing a model to `folder` would overwrite anything."""
    if folder.resolve() == Path.cwd():
        raise ConfigError(
            f"{folder} is the current folder, which cannot be replaced; name a new one"
        )
    is_empty = folder.is_dir() and not any(folder.iterdir())
    if folder.is_symlink() or (folder.exists() and not is_empty):
        raise ConfigError(
            f"{folder} is there already; nothing is written over: "
            "give a new folder, or remove that one"
        )


def _serialize_config(config: PreTrainedConfig) -> bytes:
    settings = json.loads(config.to_json_string())
    return json.dumps(with_older_rope_keys(settings)).encode()
