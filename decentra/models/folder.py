"""Opens and atomically writes Hugging Face model folders.

The commands that derive a new model from existing checkpoints, for example by merging them, use
these functions. An existing model is never overwritten.
"""

import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import torch
from torch import Tensor
lazy from transformers import PreTrainedConfig

from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE
from decentra.models.checkpoints import (
    CheckpointReader,
    ExtraTensors,
    ReadTensor,
    tensor_shapes,
    write_model,
)
from decentra.models.hf.dtypes import with_dtype
from decentra.models.hf.meta_model import build_meta_model, check_is_causal_lm
from decentra.models.hf.portable import write_portable
from decentra.models.hf.quantization import saved_quantization
from decentra.storage.output_folder import SCRATCH_PREFIX, check_writable, top_level_names


def open_checkpoint(folder: Path) -> CheckpointReader:
    """Opens a causal language model checkpoint. Use the result as a context manager.

    Raises:
        ConfigError: If the folder has no supported transformers model, or the model is quantized.
        IntegrityError: If a file or tensor is missing or corrupt.
    """
    if not folder.is_dir():
        raise ConfigError(
            f"{folder} is not a folder; pass the folder of a Hugging Face model, "
            "such as the output of 'decentra pull'"
        )
    with ExitStack() as on_error:
        checkpoint = on_error.enter_context(CheckpointReader(folder))
        check_is_causal_lm(checkpoint.config)
        if saved_quantization(checkpoint.config) is not None:
            raise ConfigError(
                f"{folder} has quantized weights (quantization_config in its config.json); "
                "use a 16-bit or 32-bit version of the model"
            )
        on_error.pop_all()
    return checkpoint


def save_checkpoint(
    folder: Path,
    config: PreTrainedConfig,
    read: ReadTensor,
    files: Mapping[str, bytes] = {},
    *,
    reference_names: Iterable[str] | None = None,
    extras: ExtraTensors = frozendict(),
    dtype: torch.dtype | None = None,
    finish: Callable[[Path], None] = lambda _draft: None,
) -> None:
    """Atomically writes a new model folder that transformers can load.

    Args:
        folder: The output folder, which must be empty or not exist.
        config: The model configuration, saved as config.json.
        read: A function that returns each tensor in `tensor_shapes`, in the dtype to save.
        files: The contents of auxiliary files, such as tokenizer files, keyed by file name.
        reference_names: The tensor names of a reference checkpoint. The output follows the same
            naming convention.
        extras: Further tensors, which transformers does not load.
        dtype: The dtype to declare in config.json. Defaults to the dtype in `config`.
        finish: A function that adds files to the complete draft, before it becomes `folder`.

    Raises:
        ConfigError: If the folder is not empty or a tensor has the wrong shape.
    """
    check_target(folder)
    shapes = tensor_shapes(build_meta_model(config))

    def read_checked(name: str) -> Tensor:
        tensor = read(name).detach()
        if tuple(tensor.shape) != shapes[name]:
            raise ConfigError(f"{name}: expected shape {shapes[name]}, got {tuple(tensor.shape)}")
        return tensor

    config_file = sanitiser.sanitise(CONFIG_FILE, config.to_json_string().encode())
    if dtype is not None:
        config_file = with_dtype(config_file, dtype)
    with atomic_folder(folder) as draft:
        write_model(draft, config, read_checked, reference_names=reference_names, extras=extras)
        write_portable(draft, {**files, CONFIG_FILE: config_file})
        finish(draft)


@contextmanager
def atomic_folder(folder: Path) -> Iterator[Path]:
    """Yields a temporary folder whose contents become `folder` on success. It is deleted on error.

    An existing folder is filled rather than replaced, because it may be a mount point.

    Args:
        folder: The destination, which must be empty or not exist. See `check_target`.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    scratch_parent = folder if folder.is_dir() else folder.parent
    with tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=scratch_parent) as temporary:
        draft = Path(temporary) / "draft"
        draft.mkdir()
        yield draft
        check_target(folder)  # it may have been filled in the meantime
        if not folder.exists():
            draft.rename(folder)
            return
        for path in list(draft.iterdir()):
            path.rename(folder / path.name)


def check_target(folder: Path) -> None:
    """Raises ConfigError if writing a model to `folder` would fail, or overwrite anything."""
    if folder.resolve() == Path.cwd():
        raise ConfigError(
            f"{folder} is the current folder, which cannot be replaced; specify a new folder"
        )
    is_empty = folder.is_dir() and not top_level_names(folder)
    if folder.is_symlink() or (folder.exists() and not is_empty):
        raise ConfigError(
            f"{folder} already exists and will not be overwritten; "
            "remove it or specify a new folder"
        )
    check_writable(folder)
