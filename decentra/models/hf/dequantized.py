"""Dequantizes a quantized checkpoint on the fly, one tensor or one expert at a time.

Each format stores a tensor called NAME as follows:

- FP8: NAME in 8 bits, plus NAME_scale_inv with one scale per block (arXiv 2412.19437, 3.3.2).
- MXFP4: NAME_blocks with [E, O, I / 32, 16] bytes, plus NAME_scales with [E, O, I / 32] exponents.
- bitsandbytes 4-bit: NAME as packed bytes, plus NAME.absmax, NAME.quant_state.* and other state.
- bitsandbytes 8-bit: NAME in int8, plus SCB with the absolute maximum of each row, shape [O].

Shapes: E experts, O outputs, I inputs.
"""

import re
from collections.abc import Iterator, Mapping
from math import ceil, prod
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
lazy from bitsandbytes.functional import QuantState, dequantize_4bit
lazy from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from decentra.errors import IntegrityError
from decentra.hub.files import TensorFiles

DTYPE = torch.bfloat16
FP8_SCALES = "_scale_inv"
MXFP4_BLOCKS = "_blocks"
MXFP4_SCALES = "_scales"
MXFP4_BLOCK_BYTES = 16
EXPONENT_BIAS = 127  # A one-byte (E8M0) scale encodes the value 2 ** (byte - 127).
INT8_MAX = 127
_BITSANDBYTES_STATE = re.compile(r"\.(weight\..+|SCB|weight_format)$")
_FP8_DTYPES = (torch.float8_e4m3fn, torch.float8_e5m2)
_OTHER_FP8_SCALES = (".scale", ".qscale_weight")  # alternatives to ".weight_scale_inv"
_UNUSED_SUFFIXES = ("activation_scale", ".qscale_act")  # used only for activation quantization


class DequantizedFiles(TensorFiles):
    """Exposes an FP8 or MXFP4 checkpoint as dequantized tensors with their unquantized names.

    Args:
        folder: The model's folder.
        settings: The model's `quantization_config`.
        dtype: The dtype of the dequantized tensors.
    """

    def __init__(
        self, folder: Path, settings: Mapping[str, Any], dtype: torch.dtype = DTYPE
    ) -> None:
        super().__init__(folder)
        self._dtype = dtype
        self._block_size = settings.get("weight_block_size")
        self._saved = dict.fromkeys(super().__iter__())
        self._fp8_scales: dict[str, str] = {}  # maps each tensor name to its scale tensor's name
        self._names: dict[str, None] = {}
        for name in self._saved:
            scaled = _get_scaled_tensor_name(name)
            if scaled in self._saved:
                self._fp8_scales[scaled] = name
            elif not name.endswith((MXFP4_SCALES, *_UNUSED_SUFFIXES)):
                self._names[name.removesuffix(MXFP4_BLOCKS)] = None

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __call__(self, name: str, rows: slice | None = None) -> Tensor:
        """Reads and dequantizes a tensor, or the given slice of its rows.

        Raises:
            IntegrityError: If the tensor's scales are missing or have the wrong shape.
        """
        if name not in self._saved:
            return self._read_mxfp4(name, rows)
        if name in self._fp8_scales:
            return self._read_fp8(name, rows)
        tensor = super().__call__(name, rows)
        if tensor.dtype in _FP8_DTYPES:
            raise self._error(name, f"a tensor {name}{FP8_SCALES}", "none")
        return tensor

    def shape(self, name: str) -> tuple[int, ...]:
        if name in self._saved:
            return super().shape(name)
        shape = super().shape(name + MXFP4_BLOCKS)
        if len(shape) != 4 or shape[-1] != MXFP4_BLOCK_BYTES:
            raise self._error(name, f"blocks of shape [E, O, I / 32, {MXFP4_BLOCK_BYTES}]", shape)
        num_experts, num_outputs, num_blocks, block_bytes = shape
        return num_experts, 2 * num_blocks * block_bytes, num_outputs

    def _read_mxfp4(self, name: str, experts: slice | None) -> Tensor:
        """Dequantizes an MXFP4 tensor to shape [E, I, O], the layout that GPT-OSS uses."""
        self.shape(name)  # validates the shape
        expected = super().shape(name + MXFP4_BLOCKS)[:-1]
        has_scales = name + MXFP4_SCALES in self._saved
        actual = super().shape(name + MXFP4_SCALES) if has_scales else "none"
        if actual != expected:
            raise self._error(name, f"scales of shape {expected}", actual)
        blocks = super().__call__(name + MXFP4_BLOCKS, experts)
        scales = super().__call__(name + MXFP4_SCALES, experts)
        return convert_moe_packed_tensors(blocks, scales, dtype=self._dtype)

    def _read_fp8(self, name: str, rows: slice | None) -> Tensor:
        shape = self.shape(name)
        is_stack = len(shape) == 3
        values = super().__call__(name, rows if is_stack else None)
        if values.dtype not in _FP8_DTYPES or values.ndim not in (2, 3):
            raise self._error(name, "matrices in FP8", f"{values.dtype} of shape {shape}")
        scales = super().__call__(self._fp8_scales[name])
        if scales.dtype == torch.uint8:
            scales = torch.exp2(scales.float() - EXPONENT_BIAS)
        if scales.numel() == 1:
            scales = scales.reshape(1, 1).expand(*shape[:-2], 1, 1)
        if scales.ndim != len(shape) or scales.shape[:-2] != shape[:-2]:
            raise self._error(name, "a scale for each block", f"shape {tuple(scales.shape)}")

        factors = scales.float()[rows] if is_stack and rows else scales.float()
        for dim in (-2, -1):
            block_length = self._block_length(name, dim, factors.shape[dim])
            factors = factors.repeat_interleave(block_length, dim).narrow(dim, 0, shape[dim])
        tensor = (values.float() * factors).to(self._dtype)
        return tensor if is_stack or rows is None else tensor[rows]

    def _block_length(self, name: str, dim: int, num_blocks: int) -> int:
        """Returns the FP8 block size along `dim`.

        The configured block size is preferred. Dividing the tensor size by the number of blocks
        gives the wrong result if the last block is incomplete.
        """
        size = self.shape(name)[dim]
        match self._block_size:
            case [int(), int()] as lengths if 0 < lengths[dim] <= size:
                if ceil(size / lengths[dim]) == num_blocks:
                    return int(lengths[dim])
        if num_blocks == 0 or size % num_blocks:
            raise self._error(name, f"blocks that cover {size} values", f"{num_blocks} blocks")
        return size // num_blocks

    def _error(self, name: str, expected: str, actual: object) -> IntegrityError:
        return IntegrityError(
            f"{self.folder}: {name} cannot be dequantized: expected {expected}, got {actual}. "
            "Use the original unquantized model"
        )


class BitsAndBytesFiles(TensorFiles):
    """Exposes a bitsandbytes checkpoint as dequantized tensors.

    Unlike in `DequantizedFiles`, `shape` returns the shape of the packed tensor.

    Args:
        folder: The model's folder.
        dtype: The dtype of the dequantized tensors.
        is_transposed: Whether the unquantized model stores weights as [I, O], as GPT-2 does.
            bitsandbytes always stores them as [O, I].
    """

    def __init__(self, folder: Path, dtype: torch.dtype, *, is_transposed: bool) -> None:
        super().__init__(folder)
        self._dtype = dtype
        self._is_transposed = is_transposed
        self._states: dict[str, list[str]] = {}  # names of the quantization state per tensor
        for name in super().__iter__():
            owner = _BITSANDBYTES_STATE.sub(".weight", name)
            if owner == name or not super().__contains__(owner):
                self._states.setdefault(name, [])
            else:
                self._states.setdefault(owner, []).append(name)

    def __contains__(self, name: object) -> bool:
        return name in self._states

    def __iter__(self) -> Iterator[str]:
        return iter(self._states)

    def __call__(self, name: str, rows: slice | None = None) -> Tensor:
        """Reads and dequantizes a tensor, or the given slice of its rows.

        Raises:
            IntegrityError: If the tensor's quantization state is missing or invalid.
        """
        read = super().__call__
        if not self._states[name]:
            return read(name, rows)
        state = {key: read(key) for key in self._states[name]}
        row_scales_O = state.get(f"{name.removesuffix('.weight')}.SCB")
        try:
            if row_scales_O is None:
                weight_OI = _dequantize_4_bits(read(name), state)
            else:
                weight_OI = read(name).float().mul_(row_scales_O[:, None] / INT8_MAX)
        except Exception as error:  # invalid quantization state can raise any exception type
            raise IntegrityError(
                f"{self.folder}: {name} cannot be dequantized: {error!s:.300}. "
                "Use the original unquantized model"
            ) from None
        weight = weight_OI.T if self._is_transposed else weight_OI
        return weight[rows or slice(None)].to(self._dtype)


def _dequantize_4_bits(packed: Tensor, saved_state: dict[str, Tensor]) -> Tensor:
    state: Any = QuantState.from_dict(saved_state, packed.device)
    # Validate the sizes here, because the bitsandbytes kernels do not check them.
    num_values = prod(state.shape)
    fits = packed.nbytes == ceil(num_values / 2)
    fits &= state.absmax.numel() == ceil(num_values / state.blocksize)
    if state.nested:
        fits &= state.state2.absmax.numel() == ceil(state.absmax.numel() / state.state2.blocksize)
    if not fits:
        raise ValueError(f"the packed data or scales do not match shape {tuple(state.shape)}")
    return dequantize_4bit(packed, state)


def _get_scaled_tensor_name(name: str) -> str:
    """Returns the FP8 tensor name for the scale tensor `name`, or "" if `name` is not a scale."""
    if name.endswith(_OTHER_FP8_SCALES):
        return f"{name.rpartition('.')[0]}.weight"
    return name.removesuffix(FP8_SCALES) if name.endswith(FP8_SCALES) else ""
