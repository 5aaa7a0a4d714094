"""Writes a new run's initial weights, model files, key and manifest, without network access.

Terms:
    Layout: The mapping of trainable tensors to fragments.
    Personal tensor: A tensor that each peer keeps locally and never synchronises.
"""

import secrets
import tempfile
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import NamedTuple

import safetensors.torch
import torch
from rich.console import Console
from rich.progress import track
from torch import Tensor

from decentra.config import (
    Manifest,
    ModelSize,
    ModelSpec,
    RunKind,
    Settings,
    manifest_from_bytes,
    parse_config,
)
from decentra.config.resolve import resolve
from decentra.deltas.fragments.flatten import get_slot_rows, slot_views
from decentra.deltas.fragments.layout import Fragment, Layout, pack_layout, unpack_layout
from decentra.deltas.fragments.unshared import UnsharedTensors
from decentra.deltas.fragments.vectors import as_bytes
from decentra.devices.feasibility import find_problems
from decentra.devices.forecast import initial_download_bytes, with_log_sizes
from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.auxiliary_files import PART_BYTES, split_into_blobs
from decentra.ids import EXPERTS, Buffer, Digest, ModuleId, compute_digest, get_experts
from decentra.models.hf.export import FROZEN_WEIGHTS_FILE
from decentra.protocol.auth.keys import Keypair, save_key
from decentra.protocol.messages import NO_DIGEST
from decentra.runs.coverage import with_folder
from decentra.runs.creating.run_toml import to_toml
from decentra.runs.run_dir import MANIFEST_FILE, RunDir
from decentra.runtime import activity
from decentra.runtime.libraries import installed_versions
from decentra.storage.files import BlobStore, Folder, check_free_disk

NONCE_BITS = 53  # A JSON number represents integers of up to 53 bits exactly.


# ---------------------------------------------------------------- Initial weights


@dataclass(frozen=True)
class InitialWeights:
    """The initial tensors of a run.

    Attributes:
        shapes: The shape of each trainable tensor, keyed by name.
        modules: The parameter group of each trainable tensor (such as dense, router or an expert),
            keyed by name.
        vector: A function that returns a fragment's values as an fp32 [N] vector.
        frozen_samples: Values sampled from the base model, which peers use to verify that they
            loaded the same base model.
        others: Frozen tensors that peers download from the host.
        model_settings: The model settings that must be identical on all peers, such as the
            activation function.
        unshared: The model's frozen and personal tensors. Only set for custom training loops.
    """

    shapes: Mapping[str, tuple[int, ...]]
    modules: Mapping[str, ModuleId]
    vector: Callable[[Fragment], Tensor]
    frozen_samples: Mapping[str, str] = field(default_factory=dict)
    others: Mapping[str, Tensor] = field(default_factory=dict)
    model_settings: Mapping[str, str] = field(default_factory=dict)
    unshared: UnsharedTensors | None = None

    @property
    def num_parameters(self) -> int:
        """The total number of elements in the trainable tensors."""
        return sum(prod(shape) for shape in self.shapes.values())

    @property
    def num_experts(self) -> int:
        """The number of experts that are assigned to peers, or 1 if there are no such experts.

        Raises:
            ConfigError: If the experts are not numbered consecutively.
        """
        experts: set[int] = set()
        for name, module in self.modules.items():
            if module == EXPERTS:
                experts.update(range(self.shapes[name][0]))
            else:
                experts.update(get_experts(module))
        num_experts = max(experts, default=0) + 1
        if experts and len(experts) < num_experts:
            raise ConfigError(
                f"the model has {len(experts)} experts with indices up to {num_experts - 1}: some "
                "are missing, or not trained"
            )
        return num_experts


def read_fragment(read: Callable[[str], Tensor], fragment: Fragment) -> Tensor:
    """Returns a fragment's values as fp32 [N]. `read` must return a full tensor given its name."""
    flat_N = torch.empty(fragment.num_elements)
    for slot, values in slot_views(flat_N, fragment):
        values.copy_(get_slot_rows(read(slot.name), slot))
    return flat_N


class PlannedRun(NamedTuple):
    """A run before it is written. Its manifest lists the fragments, but has no digests for them."""

    manifest: Manifest
    layout: Layout
    layout_file: bytes


def add_layout(manifest: Manifest, weights: InitialWeights, size: ModelSize) -> PlannedRun:
    """Adds the model's fragments and sizes to a manifest, without writing any files.

    Raises:
        ConfigError: If the settings are incompatible with the model.
    """
    if not manifest.is_from_scratch and manifest.model.config:
        raise ConfigError(
            "init: model.config is for runs from scratch; it cannot modify this model"
        )
    tensors = [(name, shape, weights.modules[name]) for name, shape in weights.shapes.items()]
    layout_file = pack_layout(
        tensors, weights.frozen_samples, weights.model_settings, weights.unshared
    )
    fields = manifest.model.model_dump() | {
        "layout": compute_digest(layout_file),
        "num_experts": weights.num_experts,
        # Count all parameters as dense here. `with_log_sizes` separates out the expert parameters.
        "size": size.model_dump() | {"trainable_dense": weights.num_parameters},
    }
    model = parse_config(ModelSpec, fields, "init: model")
    manifest = manifest.model_copy(update={"model": model})
    layout = unpack_layout(layout_file, resolve(manifest))
    fragments = {fragment.id: NO_DIGEST for fragment in layout.fragments}
    manifest = manifest.model_copy(update={"initial_checkpoint": fragments})
    return PlannedRun(with_log_sizes(manifest, layout), layout, layout_file)


# ---------------------------------------------------------------- Writing the run folder


class _CheckpointWriter:
    """Writes a run's initial checkpoint, and records each file's size and chunk digests."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._blobs = BlobStore(run.initial_checkpoint)
        self.file_parts: dict[str, tuple[Digest, ...]] = {}
        self.file_sizes: dict[str, int] = {}

    def add_blob(self, data: Buffer) -> Digest:
        digest = compute_digest(data)
        self._blobs.put(digest, data)
        self._blobs.sync(digest)
        return digest

    def add_small_files(self, files: Mapping[str, bytes]) -> None:
        digests, parts = split_into_blobs(files)
        for part in parts.values():
            self.add_blob(part)
        self.file_parts |= digests
        self.file_sizes |= {name: len(data) for name, data in files.items()}

    def add_large_file(self, name: str, path: Path) -> None:
        """Adds a file one chunk at a time, because the file may not fit in memory."""
        digests = []
        with path.open("rb") as file:
            while part := file.read(PART_BYTES):
                digests.append(self.add_blob(part))
        self.file_parts[name] = tuple(digests)
        self.file_sizes[name] = path.stat().st_size

    def add_frozen_tensors(self, tensors: Mapping[str, Tensor]) -> None:
        copies = {
            name: tensor.detach().cpu().contiguous().clone() for name, tensor in tensors.items()
        }
        with tempfile.TemporaryDirectory(dir=self._run.root) as scratch:
            path = Path(scratch) / FROZEN_WEIGHTS_FILE
            safetensors.torch.save_file(copies, path)
            self.add_large_file(FROZEN_WEIGHTS_FILE, path)


@activity.step("writing the run's files")
def write_run(
    run: RunDir,
    plan: PlannedRun,
    weights: InitialWeights,
    files: Mapping[str, bytes | Path],
    user_settings: Settings,
    *,
    dry_run: bool = False,
) -> Manifest:
    """Writes a run's run.toml, initial weights, model files, key and manifest.

    Args:
        run: The run's folder, as returned by `new_run`.
        plan: The result of `plan_run`.
        weights: The initial weights.
        files: The files that peers download with the model. Maps each file name to its contents
            or to a local path.
        user_settings: The organiser's settings, as returned by `read_settings`.
        dry_run: Whether to write nothing, and to return a manifest without digests.

    Returns:
        The final manifest.
    """
    small_files = {}
    large_files = {}
    for name, file in files.items():
        if isinstance(file, bytes):
            small_files[name] = sanitiser.sanitise(name, file)
        else:
            large_files[name] = file
    # Until the files are written, the manifest has their names and sizes, but no digests.
    file_sizes = {name: len(data) for name, data in small_files.items()}
    file_sizes |= {name: path.stat().st_size for name, path in large_files.items()}
    if weights.others:
        file_sizes[FROZEN_WEIGHTS_FILE] = sum(tensor.nbytes for tensor in weights.others.values())
    names = dict.fromkeys(file_sizes, ())
    manifest = plan.manifest.model_copy(update={"files": names, "file_sizes": file_sizes})
    if manifest.kind is RunKind.RECIPE:
        _print_problems(run, manifest)
    if dry_run:
        return manifest
    check_free_disk(run.root, initial_download_bytes(manifest), "writing the initial weights")
    weights.vector(plan.layout.fragments[0])  # Fail before writing if the weights cannot be read.

    run.root.mkdir(parents=True, exist_ok=True)
    if not run.toml.exists():
        run.toml.write_text(to_toml(manifest, user_settings), encoding="utf-8")
    writer = _CheckpointWriter(run)
    initial_checkpoint = {}
    for fragment in _with_progress_bar(plan.layout):
        initial_checkpoint[fragment.id] = writer.add_blob(as_bytes(weights.vector(fragment)))
    writer.add_blob(plan.layout_file)
    writer.add_small_files(small_files)
    for name, path in large_files.items():
        writer.add_large_file(name, path)
    if weights.others:
        writer.add_frozen_tensors(weights.others)

    written = {
        "nonce": secrets.randbits(NONCE_BITS),
        "initial_checkpoint": initial_checkpoint,
        "libraries": installed_versions(),
        "files": writer.file_parts,
        "file_sizes": writer.file_sizes,
    }
    data = manifest.model_copy(update=written).to_bytes()
    manifest = manifest_from_bytes(data, "init")  # Check that peers can read it.
    _write_gitignore(run)
    if not run.run_key_file.exists():
        save_key(run.run_key_file, Keypair.generate())
    # Write the manifest last, because its presence marks the folder as a complete run.
    Folder(run.root).replace(MANIFEST_FILE, data)
    return manifest


def _print_problems(run: RunDir, planned: Manifest) -> None:
    """Prints a warning for each feasibility problem, so that the organiser can abort early."""
    for problem in find_problems(planned):
        activity.print_line(f"warning: {with_folder(problem, run.root)}")


def _write_gitignore(run: RunDir) -> None:
    ignore_file = run.root / ".gitignore"
    if not ignore_file.exists():
        private = (run.run_key_file, run.host, run.initial_checkpoint)
        ignore_file.write_text("".join(f"/{path.name}\n" for path in private))


def _with_progress_bar(layout: Layout) -> Iterable[Fragment]:
    if not layout.is_large:
        return layout.fragments
    return track(layout.fragments, "writing the initial weights", console=Console(stderr=True))
