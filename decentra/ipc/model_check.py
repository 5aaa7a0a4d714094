"""Checks that the model in a trainer's hello is the model of the run. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from decentra.deltas.fragments.layout import APPROXIMATE_MARK, LORA_SCALE, Layout
from decentra.errors import ConfigError, ManifestMismatch

MAX_NAMED_TENSORS = 5  # in an error message
MAX_NAMED_SETTINGS = 5
MAX_SETTING_CHARS = 200  # of a value in an error message
# Not all values of one base model are equal: loading it as fp16 changes a few.
MIN_EQUAL_FRACTION = 0.9
# Squared error over squared values. It is 0.01 to 0.02 in 4 bits, and 2 for another model.
MAX_QUANTIZATION_ERROR = 0.1
FP16_UNDERFLOW_ERROR = 1e-12  # the squared error of a sample that is too small for fp16
OTHER_ADAPTER = (
    "this run's LoRA adapter has another rank, alpha or layers than yours: "
    "decentra.train.fetch_run(INVITE).adapted(model) puts it on your model"
)


def check_parameters(
    shapes: Mapping[str, tuple[int, ...]], frozen: Mapping[str, str], layout: Layout
) -> None:
    """Checks that a trainer shares the run's tensors, on top of the same base model.

    Args:
        shapes: The trainer's shared tensors.
        frozen: Samples of its frozen matrices, from `models.sharing.shared.frozen_samples`.
        layout: The run's layout.

    Raises:
        ManifestMismatch: The models differ. The message names some of the tensors.
        ConfigError: The trainer has its own LoRA adapter instead of the run's.
    """
    _check_shapes(shapes, layout.shapes)
    _check_base_model(frozen, dict(layout.frozen))


def check_meaning(ours: Mapping[str, str], layout: Layout) -> None:
    """Checks that the run's weights mean the same in a trainer's model as in the run's.

    A key that only one side has is not compared, since versions of a library add and remove keys.

    Args:
        ours: The trainer's settings, from `models.hf.meaning.meaning_of_weights`.
        layout: The run's layout.

    Raises:
        ConfigError: A setting differs. The message has its key and both values.
    """
    differences = []
    for key, theirs in layout.meaning:
        if ours.get(key, theirs) != theirs:
            our_part, their_part = _differing_parts(ours[key], theirs)
            differences.append(f"{key} is {our_part} here and {their_part} in the run")
    if not differences:
        return
    listed = "; ".join(differences[:MAX_NAMED_SETTINGS])
    if len(differences) > MAX_NAMED_SETTINGS:
        listed += f"; and {len(differences) - MAX_NAMED_SETTINGS} more"
    printable = "".join(char if char.isprintable() else " " for char in listed)
    raise ConfigError(
        f"your model's configuration gives the run's weights another meaning: {printable}. "
        "Build your model with the run's values; if labels differ, also number those of your "
        "rows as the run does"
    )


def _differing_parts(ours: str, theirs: str) -> tuple[str, str]:
    """Cuts two long values, such as tables of labels, to the place where they first differ."""
    pairs = enumerate(zip(ours, theirs, strict=False))
    first_difference = next((index for index, (our, their) in pairs if our != their), 0)
    start = max(0, first_difference - MAX_SETTING_CHARS // 2)
    end = start + MAX_SETTING_CHARS

    def cut(text: str) -> str:
        return ("..." if start else "") + text[start:end] + ("..." if end < len(text) else "")

    return cut(ours), cut(theirs)


def _check_shapes(
    ours: Mapping[str, tuple[int, ...]], theirs: Mapping[str, tuple[int, ...]]
) -> None:
    names = sorted(ours.keys() | theirs.keys())
    differing = [name for name in names if ours.get(name) != theirs.get(name)]
    if not differing:
        return
    if any(".lora_A." in name for name in differing):
        raise ConfigError(OTHER_ADAPTER)
    examples = []
    for name in differing[:MAX_NAMED_TENSORS]:
        our_shape = list(ours.get(name, ())) or "-"
        their_shape = list(theirs.get(name, ())) or "-"
        examples.append(f"{name} {our_shape} / {their_shape}")
    raise ManifestMismatch(
        f"{len(ours)} tensors",
        f"{len(theirs)} tensors, {len(differing)} of which differ",
        tuple(examples),
        what="the model",
    )


def _check_base_model(ours: Mapping[str, str], theirs: Mapping[str, str]) -> None:
    if LORA_SCALE in ours.keys() & theirs.keys() and ours[LORA_SCALE] != theirs[LORA_SCALE]:
        raise ConfigError(OTHER_ADAPTER)
    num_compared = 0
    differing = []
    unrelated = []
    for name, their_sample in theirs.items():
        our_sample = ours.get(name, "")
        if name == LORA_SCALE or len(_digits(our_sample)) != len(_digits(their_sample)):
            continue
        num_compared += 1
        if not _is_same_matrix(our_sample, their_sample):
            differing.append(name)
            if _is_unrelated_matrix(our_sample, their_sample):
                unrelated.append(name)
    if len(differing) > (1 - MIN_EQUAL_FRACTION) * num_compared:
        raise ManifestMismatch(
            "another base model's",
            "the run's",
            tuple(differing[:MAX_NAMED_TENSORS]),
            what="the part of the model that is frozen",
        )
    if unrelated:
        raise ConfigError(
            f"these frozen weights are not the run's: {', '.join(unrelated[:MAX_NAMED_TENSORS])}. "
            "A layer that the checkpoint lacks is random in each process. Load the organiser's "
            "weights for it, or create a run that trains it"
        )


def _is_unrelated_matrix(our_sample: str, their_sample: str) -> bool:
    """Returns whether two samples differ by more than any rounding explains."""
    ours = _values(our_sample)
    theirs = _values(their_sample)
    # One quantized matrix among hundreds may be far off. At worst its values round to zero.
    is_quantized = APPROXIMATE_MARK in our_sample + their_sample
    tolerance = 1.0 if is_quantized else MAX_QUANTIZATION_ERROR
    squared_norm = torch.maximum(ours.square().sum(), theirs.square().sum())
    return bool((ours - theirs).square().sum() > tolerance * squared_norm + FP16_UNDERFLOW_ERROR)


def _is_same_matrix(our_sample: str, their_sample: str) -> bool:
    ours = _values(our_sample)
    theirs = _values(their_sample)
    if APPROXIMATE_MARK in our_sample + their_sample:
        squared_error = (ours - theirs).square().sum()
        return bool(squared_error <= MAX_QUANTIZATION_ERROR * theirs.square().sum())
    return bool((ours == theirs).float().mean() >= MIN_EQUAL_FRACTION)


def _digits(sample: str) -> str:
    return sample.strip(APPROXIMATE_MARK)


def _values(sample: str) -> Tensor:
    return torch.frombuffer(bytearray.fromhex(_digits(sample)), dtype=torch.bfloat16).float()
