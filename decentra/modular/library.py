"""Adds adapters to an adapter library and removes them.

A library is a folder of adapters that share a base model. Each adapter is stored with sentence
embeddings of example prompts. At inference time, a router uses these embeddings to select an
adapter for each prompt. See `inference.routing.library` for the folder layout.
"""

import gc
import json
import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from decentra.config import ColumnMap
from decentra.data.files import expand_path
from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.files import (
    CONFIG_FILE,
    EMBEDDINGS_FILE,
    PROVENANCE_FILES,
    ROW_ARGUMENTS_FILE,
    TensorFiles,
)
from decentra.hub.sanitiser import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from decentra.inference.evaluation.compare import make_eval_encoder
from decentra.inference.routing.embeddings import embed_questions, read_embeddings
from decentra.inference.routing.encoder import SentenceEncoder
from decentra.inference.routing.library import (
    ADAPTER_NAME,
    ADAPTERS_FOLDER,
    BASE_NAME,
    INDEX_FILE,
    Library,
    is_library,
    read_library,
)
from decentra.inference.routing.router import Router
from decentra.models.folder import atomic_folder, check_target
from decentra.models.hf.card import UNKNOWN_LICENCE, read_licence
from decentra.models.hf.export import export_adapter_config
from decentra.models.hf.meta_model import load_model_config
from decentra.models.hf.portable import write_portable
from decentra.modular.sources import Report, Source, common_base, open_base, open_source
from decentra.runs.loading import load_for_inference
from decentra.runtime import activity
from decentra.storage.output_folder import SCRATCH_PREFIX, check_writable


def add_adapters(
    folder: Path,
    specs: Sequence[str],
    data: Sequence[str] = (),
    *,
    base: str | None = None,
    encoder_name: str | None = None,
    columns: ColumnMap | None = None,
) -> Report:
    """Copies adapters into a library, creating the library if necessary.

    All adapters are validated first, so an invalid adapter leaves the library unchanged.

    Args:
        folder: The library folder.
        specs: The adapters, each as `ADAPTER` or `NAME=ADAPTER`. The name defaults to the
            adapter's folder name.
        data: The location of each adapter's example prompts. If empty, every adapter must already
            contain prompt embeddings.
        base: The base model. Defaults to the library's base model or, for a new library, to the
            Hub model in the adapter configs.
        encoder_name: The sentence encoder to use for a new library.
        columns: The column mapping for `data`.

    Returns:
        A summary of the updated library (see `describe`).

    Raises:
        ConfigError: If an adapter is incompatible with the library or its name is already in use.
        DataError: If the prompts cannot be read.
        IntegrityError: If an adapter is corrupt.
    """
    existing = read_library(folder) if is_library(folder) else None
    if existing is None:
        check_target(folder)
    else:
        check_writable(folder)
    if data and len(data) != len(specs):
        raise ConfigError(
            f"expected --data for each of {len(specs)} adapters, got {len(data)}; "
            "add adapters that already have embeddings in a separate command"
        )
    if columns is not None and not data:
        raise ConfigError("--columns has no effect without --data; omit the option")
    locations = _parse_specs(specs, existing_names=existing.names() if existing else [])

    with ExitStack() as stack:
        sources = [_open_adapter(stack, location) for location in locations.values()]
        pinned_base = _choose_base(existing, sources, base)
        encoder = SentenceEncoder(_choose_encoder(existing, encoder_name))
        root = folder if existing else stack.enter_context(atomic_folder(folder))
        drafts = Path(stack.enter_context(TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=root)))
        for number, (name, source) in enumerate(zip(locations, sources, strict=True)):
            if data:
                embeddings = embed_questions(encoder, [data[number]], columns)
            else:
                read_embeddings(source.folder, encoder)
                embeddings = (source.folder / EMBEDDINGS_FILE).read_bytes()
            _copy_adapter(source, drafts / name, pinned_base)
            (drafts / name / EMBEDDINGS_FILE).write_bytes(embeddings)
            _check_adapter(source, drafts / name)

        if existing is None:
            (root / INDEX_FILE).write_text(Library(folder, pinned_base, encoder.name).index())
        (root / ADAPTERS_FOLDER).mkdir(exist_ok=True)
        for name in locations:
            (drafts / name).rename(root / ADAPTERS_FOLDER / name)
    return describe(Router(folder, encoder))


def forget_adapter(folder: Path, name: str) -> Report:
    """Deletes an adapter, leaving the library's files as if the adapter had never been added.

    Raises:
        ConfigError: If the folder is not a library or does not contain the adapter.
    """
    library = read_library(folder)
    adapter = library.folder_of(name)
    with TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=folder) as scratch:
        adapter.rename(Path(scratch) / name)
    for copy in folder.glob(f"{SCRATCH_PREFIX}*/{name}"):  # copies left by interrupted commands
        shutil.rmtree(copy.parent)
    return {"ok": True, "dir": str(folder), "forgotten": name, "adapters": library.names()}


@activity.step("comparing the adapters' example prompts")
def describe(router: Router) -> Report:
    """Returns a library's base model, encoder, adapter licences and routing confusion matrix."""
    library = router.library
    licences = {name: read_licence(library.folder_of(name)) for name in library.names()}
    return {
        "ok": True,
        "dir": str(library.folder),
        "base": library.base,
        "encoder": library.encoder,
        "licences": {name: licence or UNKNOWN_LICENCE for name, licence in licences.items()},
        "confusion": router.confusion(),
    }


def _parse_specs(specs: Sequence[str], existing_names: Sequence[str]) -> dict[str, str]:
    locations: dict[str, str] = {}
    for spec in specs:
        name, _, location = spec.partition("=")
        if not location or expand_path(spec).is_dir():
            location = spec
            name = expand_path(spec).resolve().name.partition("@")[0]
        if not ADAPTER_NAME.fullmatch(name):
            raise ConfigError(
                f"{spec}: names allow up to 64 letters, digits, '.', '-' and '_'; use NAME=ADAPTER"
            )
        if name.casefold() in map(str.casefold, [BASE_NAME, *existing_names, *locations]):
            raise ConfigError(
                f"the name {name} is already in use. Choose another name with NAME=ADAPTER, "
                "or first remove the older adapter with 'decentra library forget'"
            )
        locations[name] = location
    return locations


def _open_adapter(stack: ExitStack, location: str) -> Source:
    source = open_source(stack, location)
    if not source.is_adapter or not (source.folder / ADAPTER_WEIGHTS).is_file():
        raise ConfigError(f"{source.name} is not a PEFT adapter with safetensors weights")
    return source


def _choose_base(existing: Library | None, sources: Sequence[Source], requested: str | None) -> str:
    if existing is not None:
        _check_unchanged("--base", requested, existing.base)
        return common_base(sources, existing.base, is_chosen=requested is not None)
    base = common_base(sources, requested, is_chosen=requested is not None)
    if requested is None and Path(base).is_absolute():
        raise ConfigError(
            f"{sources[0].name} specifies a local folder as its base model. "
            f"If that is correct, add --base {base}"
        )
    return base


def _choose_encoder(existing: Library | None, requested: str | None) -> str | None:
    if existing is None:
        return requested
    _check_unchanged("--encoder", requested, existing.encoder)
    return existing.encoder


def _check_unchanged(option: str, requested: str | None, pinned: str) -> None:
    if (
        requested is not None
        and requested != pinned.partition("@")[0]
        and open_base(requested).name != pinned
    ):
        raise ConfigError(f"{option} {requested}: this library uses {pinned}; create a new library")


def _copy_adapter(source: Source, target: Path, base: str) -> None:
    """Copies an adapter with its tokenizer and chat template, setting its base model to `base`."""
    files = sanitiser.read_auxiliary_files(source.folder, lambda name: name != CONFIG_FILE)
    for name in (*PROVENANCE_FILES, ROW_ARGUMENTS_FILE):
        if (source.folder / name).is_file():
            files[name] = sanitiser.read(source.folder, name)
    saved = sanitiser.read(source.folder, ADAPTER_CONFIG)
    config = export_adapter_config(saved, load_model_config(base).to_dict(), base)
    files[ADAPTER_CONFIG] = json.dumps(config, indent=2).encode()
    write_portable(target, files)
    shutil.copyfile(source.folder / ADAPTER_WEIGHTS, target / ADAPTER_WEIGHTS)


def _check_adapter(source: Source, copy: Path) -> None:
    """Validates a copied adapter by loading it in the same way as `generate` and `eval`."""
    try:
        with TensorFiles(copy, ADAPTER_WEIGHTS) as tensors:
            if not all(tensors(name).float().isfinite().all() for name in tensors):
                raise IntegrityError(f"{copy} has non-finite weights; retrain the adapter")
        make_eval_encoder(copy, {})
        load_for_inference(copy, may_quantize=True)  # only to see that it loads
    except (ConfigError, IntegrityError) as error:
        raise type(error)(str(error).replace(str(copy), source.name)) from None
    gc.collect()  # free the model, which has reference cycles
