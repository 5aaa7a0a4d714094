"""Checks that a trainer's model matches the run's model before the trainer joins.

The trainer sends a `ModelDescription` to its sidecar, which compares it with the run's `Layout`.
Each tensor has one of three roles: shared tensors are synchronised across peers, frozen tensors
never change, and personal tensors stay local to one peer. Shared tensors are compared by name and
shape. Frozen tensors are also compared by a small sample of their values, to detect a different
base model.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from decentra.deltas.fragments.layout import APPROXIMATE_MARK, LORA_SCALE, Layout
from decentra.errors import ConfigError, ManifestMismatch
from decentra.ids import BUFFER_MODULES
from decentra.ipc.messages import ModelDescription, Shape
from decentra.runtime.units import format_truncated_list

MAX_NAMED_TENSORS = 5  # in an error message
MAX_NAMED_SETTINGS = 5
MAX_SETTING_CHARS = 200  # Longer values are truncated in error messages.
# Samples are stored in bf16. Loading an fp32 model as fp16 changes about 1 in 16 sampled values
# through double rounding, so the comparison cannot require an exact match.
MIN_EQUAL_VALUES = 0.75  # Fraction of a matrix's sampled values that must be equal.
MIN_EQUAL_MATRICES = 0.9  # Fraction of the frozen matrices that must match.
# Relative squared error. It is 0.01 to 0.02 with 4-bit quantization, and 2 for an unrelated model.
MAX_QUANTIZATION_ERROR = 0.1
FP16_UNDERFLOW_ERROR = 1e-12  # Absolute tolerance for values that underflow in fp16.
OTHER_ADAPTER = (
    "this run's LoRA adapter differs from yours in its rank, alpha or layers: "
    "decentra.train.fetch_run(INVITE).adapted(model) adds the run's adapter to your model"
)


def check_model(model: ModelDescription, layout: Layout) -> None:
    """Checks that a trainer's non-personal tensors and base model match those of the run.

    Raises:
        ManifestMismatch: The models differ. The message lists some of the mismatched tensors.
        ConfigError: The trainer uses a different LoRA adapter than the run, marks a shared
            parameter as personal, or has a setting that changes how the weights are interpreted.
    """
    actual, expected = _shapes_to_compare(model, layout)
    kept_parameters = sorted(expected.keys() & set(model.personal))
    if kept_parameters:
        raise ConfigError(
            f"this run shares {', '.join(kept_parameters[:MAX_NAMED_TENSORS])}, which this peer "
            "keeps local. Only the organiser can make a trained parameter personal, with "
            "Swarm.create(..., personal=...); leave it out of personal=, or add it to parameters="
        )
    _check_shapes(actual, expected)
    _check_model_settings(model.meaning, layout)
    base = {name: sample for name, sample in layout.frozen if name not in expected}
    _check_base_model(model.samples, base)


def _check_model_settings(actual: Mapping[str, str], layout: Layout) -> None:
    """Checks that the trainer's model and the run agree on how the weights are interpreted.

    Keys that exist on only one side are ignored, because they vary between library versions.

    Args:
        actual: The settings of the trainer's model.
        layout: The run's tensors and model settings.

    Raises:
        ConfigError: A setting differs. The message has its key and both values.
    """
    differences = []
    for key, expected in layout.model_settings:
        if actual.get(key, expected) != expected:
            actual_part, expected_part = _differing_parts(actual[key], expected)
            differences.append(f"{key} is {actual_part} here and {expected_part} in the run")
    if not differences:
        return
    difference_list = format_truncated_list(differences, MAX_NAMED_SETTINGS, "; ")
    printable = "".join(char if char.isprintable() else " " for char in difference_list)
    raise ConfigError(
        f"your model's configuration is incompatible with the run's weights: {printable}. Build "
        "your model with the run's values; if labels differ, also use the run's label ids in your "
        "dataset"
    )


def _differing_parts(actual: str, expected: str) -> tuple[str, str]:
    """Truncates two long values, such as label tables, around their first difference."""
    pairs = enumerate(zip(actual, expected, strict=False))
    first_difference = next(
        (index for index, (actual_part, expected_part) in pairs if actual_part != expected_part), 0
    )
    start = max(0, first_difference - MAX_SETTING_CHARS // 2)
    end = start + MAX_SETTING_CHARS

    def cut(text: str) -> str:
        return ("..." if start else "") + text[start:end] + ("..." if end < len(text) else "")

    return cut(actual), cut(expected)


def _shapes_to_compare(
    model: ModelDescription, layout: Layout
) -> tuple[dict[str, Shape], dict[str, Shape]]:
    """Returns the local and the expected shapes of the shared and downloadable tensors."""
    run_personal = layout.unshared.filter_personal(model.parameters)
    actual = {name: shape for name, shape in model.parameters.items() if name not in run_personal}
    expected = {}
    local_only = set(model.personal)
    for fragment in layout.fragments:
        is_buffer_fragment = fragment.module in BUFFER_MODULES
        for slot in fragment.slots:
            if not (is_buffer_fragment and slot.name in local_only):
                expected[slot.name] = slot.full_shape
            if is_buffer_fragment and slot.name in model.buffers:
                actual[slot.name] = model.buffers[slot.name]

    loadable = {**model.frozen, **model.buffers}
    for stored in layout.unshared.stored:
        if stored.name in local_only or stored.name in actual or stored.name in expected:
            continue
        actual_shape = loadable.get(stored.name)
        if actual_shape is not None:
            actual[stored.name] = actual_shape
        # Otherwise, the tensor is compared by its sample.
        if actual_shape is not None or stored.name not in loadable:
            expected[stored.name] = stored.shape
    return actual, expected


def _check_shapes(actual: Mapping[str, Shape], expected: Mapping[str, Shape]) -> None:
    names = sorted(actual.keys() | expected.keys())
    differing = [name for name in names if actual.get(name) != expected.get(name)]
    if not differing:
        return
    if any(".lora_A." in name for name in differing):
        raise ConfigError(OTHER_ADAPTER)
    examples = []
    for name in differing[:MAX_NAMED_TENSORS]:
        actual_shape = list(actual[name]) if name in actual else "-"
        expected_shape = list(expected[name]) if name in expected else "-"
        examples.append(f"{name} {actual_shape} / {expected_shape}")
    raise ManifestMismatch(
        f"{len(actual)} tensors",
        f"{len(expected)} tensors, {len(differing)} of which differ",
        tuple(examples),
        what="the model",
        remedy="Build the model as the organiser did, with the same layers frozen. Layers that "
        "differ among peers must be listed in Swarm.create(..., personal=...)",
    )


def _check_base_model(actual: Mapping[str, str], expected: Mapping[str, str]) -> None:
    if LORA_SCALE in actual.keys() & expected.keys() and actual[LORA_SCALE] != expected[LORA_SCALE]:
        raise ConfigError(OTHER_ADAPTER)
    num_compared = 0
    differing = []
    unrelated = []
    for name, expected_sample in expected.items():
        actual_sample = actual.get(name, "")
        if name == LORA_SCALE or len(_digits(actual_sample)) != len(_digits(expected_sample)):
            continue
        num_compared += 1
        if not _is_same_matrix(actual_sample, expected_sample):
            differing.append(name)
            if _is_unrelated_matrix(actual_sample, expected_sample):
                unrelated.append(name)
    if len(differing) > (1 - MIN_EQUAL_MATRICES) * num_compared:
        raise ManifestMismatch(
            "another base model's",
            "the run's",
            tuple(differing[:MAX_NAMED_TENSORS]),
            what="the frozen part of the model",
            remedy="Load the same base model as the organiser",
        )
    if unrelated:
        raise ConfigError(
            "these frozen weights do not match the run's: "
            f"{', '.join(unrelated[:MAX_NAMED_TENSORS])}. A layer that is missing from the "
            "checkpoint is initialised randomly in each process. Load the organiser's weights for "
            "it, or create a run that trains it"
        )


def _is_unrelated_matrix(actual_sample: str, expected_sample: str) -> bool:
    """Returns whether two samples differ by more than rounding or quantization error."""
    actual = _values(actual_sample)
    expected = _values(expected_sample)
    # An individual quantized matrix can have a large error. At worst, all its values round to zero,
    # which is a relative error of 1.
    is_quantized = APPROXIMATE_MARK in actual_sample + expected_sample
    tolerance = 1.0 if is_quantized else MAX_QUANTIZATION_ERROR
    squared_norm = torch.maximum(actual.square().sum(), expected.square().sum())
    return bool(
        (actual - expected).square().sum() > tolerance * squared_norm + FP16_UNDERFLOW_ERROR
    )


def _is_same_matrix(actual_sample: str, expected_sample: str) -> bool:
    actual = _values(actual_sample)
    expected = _values(expected_sample)
    if APPROXIMATE_MARK in actual_sample + expected_sample:
        squared_error = (actual - expected).square().sum()
        return bool(squared_error <= MAX_QUANTIZATION_ERROR * expected.square().sum())
    return bool((actual == expected).float().mean() >= MIN_EQUAL_VALUES)


def _digits(sample: str) -> str:
    return sample.strip(APPROXIMATE_MARK)


def _values(sample: str) -> Tensor:
    return torch.frombuffer(bytearray.fromhex(_digits(sample)), dtype=torch.bfloat16).float()
