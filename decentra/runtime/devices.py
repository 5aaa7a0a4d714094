"""Queries and configures this machine's accelerators through torch.

This is the only module that queries accelerators. It reports hardware properties, and
`devices.plan` decides how to train on them. Querying an accelerator initialises its driver, which
makes forking unsafe. A process must therefore fork its sidecar before it calls these functions.
"""

import ctypes
import os
import platform
import re
import warnings
import weakref
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor
lazy from accelerate.utils import check_cuda_p2p_ib_support

# Schedulers such as Slurm assign devices through these variables. torch numbers the assigned
# devices from 0.
VISIBILITY_VARIABLES = (
    "CUDA_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "ZE_AFFINITY_MASK",
)
_FIRST_CUDA_WITH_BF16 = 8  # the compute capability of Ampere; older GPUs emulate bf16 slowly
_FIRST_SUPPORTED_CAPABILITY = (7, 5)  # CUDA 13 has dropped the GPUs before Turing
_FIRST_DRIVERS = {13: 580}  # by the major version of CUDA
_DRIVER_LIBRARY = "libcuda.so.1"
_NO_GPU_ERRORS = (34, 100)  # CUDA_ERROR_STUB_LIBRARY and CUDA_ERROR_NO_DEVICE
_FIRST_MACOS_WITH_BF16 = (14, 0)
_DATA_CENTRE_CUDA = (9, 10)  # Hopper, and the data centre GPUs of Blackwell
_CUDNN_PADDING_TOKENS = 128  # TRL's "auto" padding on those GPUs, where SDPA uses cuDNN
_ROCM_WITHOUT_BF16 = ("gfx8", "gfx900", "gfx906", "gfx10")  # before CDNA and RDNA 3
# Only some backends have a dedicated exception type, so the error message is matched as well.
_OUT_OF_MEMORY_SIGNS = ("out of memory", "allocate memory", "_ALLOC_FAILED", "Invalid buffer size")


@dataclass(frozen=True)
class Accelerator:
    """A GPU or similar device.

    Attributes:
        device: The torch device name, such as "cuda:1". AMD GPUs are also named "cuda".
        name: The product name.
        free_bytes: The free device memory.
        has_bf16: Whether the device supports bf16. Emulated support counts only on a Mac.
        shares_memory: Whether the device uses the machine's main memory, as on a Mac.
        is_rocm: Whether the device is an AMD GPU.
        pad_to_multiple_of: TRL pads the length of each batch to a multiple of this.
    """

    device: str
    name: str
    free_bytes: int
    has_bf16: bool = True
    shares_memory: bool = False
    is_rocm: bool = False
    pad_to_multiple_of: int = 1

    @property
    def has_fused_attention(self) -> bool:
        """Whether attention can be trained without storing its scores.

        This is assumed for all non-Apple bf16 GPUs, which have flash attention. Older NVIDIA GPUs
        have the memory-efficient kernel.
        """
        is_nvidia = self.device.startswith("cuda") and not self.is_rocm
        return is_nvidia or (self.has_bf16 and not self.device.startswith("mps"))


def visible_devices() -> list[str]:
    """Returns torch's names for the accelerators that this process may use."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return []
    return [f"{accelerator.type}:{index}" for index in range(torch.accelerator.device_count())]


def find_driver_problems() -> list[str]:
    """Returns why a CUDA build of torch cannot use this machine's NVIDIA driver, if it has one.

    torch only warns, and then reports no GPU. Call this if `visible_devices` is empty.
    """
    if torch.version.cuda is None:
        return []
    try:
        driver = ctypes.CDLL(_DRIVER_LIBRARY)
    except OSError:
        return []
    status = driver.cuInit(0)
    if status in _NO_GPU_ERRORS:  # also if CUDA_VISIBLE_DEVICES hides all GPUs
        return []
    if status:
        return [
            f"the NVIDIA driver cannot be initialised (CUDA error {status}). Check it with "
            "nvidia-smi, and reboot if it was updated"
        ]
    version = ctypes.c_int()
    driver.cuDriverGetVersion(ctypes.byref(version))
    major, minor = version.value // 1000, version.value % 1000 // 10
    needed = int(torch.version.cuda.partition(".")[0])
    if major >= needed:
        return []
    wanted = f" to version {_FIRST_DRIVERS[needed]} or later" if needed in _FIRST_DRIVERS else ""
    return [
        f"the NVIDIA driver supports only CUDA {major}.{minor}, but torch {torch.__version__} "
        f"needs CUDA {needed}. Update the driver{wanted}"
    ]


def describe_visibility() -> str:
    """Returns the device visibility variables that are set, as `NAME=value`, or "" if none is."""
    names = [name for name in VISIBILITY_VARIABLES if name in os.environ]
    return " ".join(f"{name}={os.environ[name]}" for name in names)


def narrowed_visibility(selected_devices: Sequence[str]) -> dict[str, str]:
    """Returns the environment variable that restricts a child process to `selected_devices`."""
    name = "CUDA_VISIBLE_DEVICES"
    if selected_devices[0].startswith("xpu"):
        name = "ZE_AFFINITY_MASK"
    elif "HIP_VISIBLE_DEVICES" in os.environ:
        name = "HIP_VISIBLE_DEVICES"
    indices = [device.partition(":")[2] for device in selected_devices]
    if name in os.environ:
        granted = [device.strip() for device in os.environ[name].split(",")]
        indices = [granted[int(index)] for index in indices]
    return {name: ",".join(indices)}


def read_accelerator(device: str) -> Accelerator:
    """Returns the properties of one of `visible_devices`. The query allocates device memory.

    Raises:
        RuntimeError: The installed torch has no kernels for the device, the driver fails, or
            another process has exclusive use of the device.
    """
    parsed = torch.device(device)
    if parsed.type == "mps":
        free_bytes = torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
        has_bf16 = torch.backends.mps.is_macos_or_newer(*_FIRST_MACOS_WITH_BF16)
        return Accelerator(device, "Apple GPU", free_bytes, has_bf16, shares_memory=True)

    backend = torch.get_device_module(parsed.type)
    properties = backend.get_device_properties(parsed.index)
    if parsed.type != "cuda":
        has_bf16 = backend.is_bf16_supported()
    elif torch.version.hip:
        _check_rocm_kernels(properties.name, properties.gcnArchName.partition(":")[0])
        has_bf16 = not properties.gcnArchName.startswith(_ROCM_WITHOUT_BF16)
    else:
        _check_cuda_kernels(properties.name, (properties.major, properties.minor))
        has_bf16 = properties.major >= _FIRST_CUDA_WITH_BF16
    free_bytes, _total_bytes = torch.accelerator.get_memory_info(parsed.index)
    shares_memory = bool(getattr(properties, "is_integrated", False))
    is_rocm = bool(torch.version.hip)
    is_padded = parsed.type == "cuda" and not is_rocm and properties.major in _DATA_CENTRE_CUDA
    padding = _CUDNN_PADDING_TOKENS if is_padded else 1
    return Accelerator(
        device, properties.name, free_bytes, has_bf16, shares_memory, is_rocm, padding
    )


def cpu_has_bf16() -> bool:
    """Returns whether the CPU has instructions for bf16 matmuls. Others emulate them slowly."""
    features = torch.cpu.get_capabilities() if hasattr(torch.cpu, "get_capabilities") else {}
    return bool(features.get("avx512_bf16"))  # every CPU with AMX has it too


def _check_cuda_kernels(name: str, capability: tuple[int, int]) -> None:
    """Raises RuntimeError if torch has no code for an NVIDIA GPU. torch itself only warns."""
    targets = torch.cuda.get_arch_list()
    if not targets or any(_is_compatible_target(target, capability) for target in targets):
        return
    hint = "Install a build for a newer CUDA version from pytorch.org"
    if capability < _FIRST_SUPPORTED_CAPABILITY:
        hint = "No build of a version that decentra supports has them"
    raise RuntimeError(
        f"torch {torch.__version__} has no kernels for the {name} (compute capability "
        f"{capability[0]}.{capability[1]}), only for {', '.join(targets)}. {hint}"
    )


def _is_compatible_target(target: str, capability: tuple[int, int]) -> bool:
    """Returns whether code for a target such as "sm_86" or "compute_120" runs on a GPU.

    Machine code ("sm") also runs on later GPUs of the same major version, and PTX ("compute") on
    all later ones. The suffix "a" restricts both to one version, and "f" to one major version.
    """
    match = re.fullmatch(r"(sm|compute)_(\d+)(\d)([af]?)", target)
    if match is None:
        return True  # an unknown kind of target must not rule out a GPU
    kind, major, minor, suffix = match.groups()
    target_capability = (int(major), int(minor))
    if suffix == "a":
        return capability == target_capability
    is_portable = kind == "compute" and not suffix
    return capability >= target_capability and (
        is_portable or capability[0] == target_capability[0]
    )


def _check_rocm_kernels(name: str, architecture: str) -> None:
    """Raises RuntimeError if torch has no code for an AMD GPU, such as "gfx1031"."""
    targets = [target.partition(":")[0] for target in torch.cuda.get_arch_list()]
    # A target such as "gfx10-3-generic" covers a family.
    families = [
        target.removesuffix("generic").replace("-", "") for target in targets if "-" in target
    ]
    if not targets or architecture in targets or architecture.startswith(tuple(families)):
        return
    raise RuntimeError(
        f"torch {torch.__version__} has no kernels for the {name} ({architecture}), only for "
        f"{', '.join(targets)}. Install a ROCm build of torch that has them, or set "
        "HSA_OVERRIDE_GFX_VERSION to a compatible architecture, such as 10.3.0 for gfx1031"
    )


def activate(device: str) -> torch.device:
    """Sets and returns the current device, so that libraries do not use any other device."""
    parsed = torch.device(device)
    if parsed.type != "cpu" and torch.accelerator.device_count() > 1:
        torch.accelerator.set_device_index(parsed.index)
    return parsed


def disable_unsupported_p2p(device: str) -> None:
    """Disables NCCL peer-to-peer transfers on RTX 40 GPUs whose driver is too old for them.

    Otherwise NCCL would hang, and accelerate would refuse to train, even on a single GPU.
    `accelerate launch` sets the same variables. Call this before the first collective on the
    device.
    """
    if not device.startswith("cuda"):
        return
    if not check_cuda_p2p_ib_support():
        os.environ.setdefault("NCCL_P2P_DISABLE", "1")
        os.environ.setdefault("NCCL_IB_DISABLE", "1")


def limit_memory_under_wsl(device: str) -> None:
    """Limits torch to the GPU's free memory under WSL2, so that oversized allocations fail.

    Without the limit, the Windows driver spills to main memory, which is many times slower.
    """
    if not device.startswith("cuda") or "microsoft" not in platform.release().lower():
        return
    index = torch.device(device).index
    free_bytes, total_bytes = torch.accelerator.get_memory_info(index)
    usable_bytes = free_bytes + torch.accelerator.memory_reserved(index)
    torch.cuda.set_per_process_memory_fraction(min(1.0, usable_bytes / total_bytes), index)


@cache
def has_grouped_kernel(device: torch.device) -> bool:
    """Returns whether torch runs a grouped bf16 matmul as a single kernel on the device."""
    if device.type != "cuda" or torch.version.hip:
        return False
    major, _minor = torch.cuda.get_device_capability(device)
    return major in _DATA_CENTRE_CUDA


def pin(on_host: Tensor, device: torch.device) -> None:
    """Pins a tensor's memory for its lifetime, so that a GPU can copy it asynchronously.

    `Tensor.pin_memory` is not used because it rounds the size up to a power of two. If pinning
    fails, this function warns, and copies are slower.
    """
    if device.type != "cuda":
        return
    runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    storage = on_host.untyped_storage()
    status = runtime.cudaHostRegister(storage.data_ptr(), storage.nbytes(), 0)
    if status != runtime.cudaError.success:
        with suppress(RuntimeError):  # the next kernel reports the same error, and clears it
            torch.ones(1, device=device)
        warnings.warn("memory could not be pinned, so offloading is slower", stacklevel=1)
        return
    unpin = weakref.finalize(on_host, lambda: runtime.cudaHostUnregister(storage.data_ptr()))
    unpin.atexit = False


def upload(on_host: Tensor, device: torch.device) -> Tensor:
    """Copies a small tensor to the device. On CUDA, the CPU does not wait for earlier kernels."""
    if device.type != "cuda" or not on_host.is_cpu:
        return on_host.to(device)
    return on_host.pin_memory().to(device, non_blocking=True)


@cache
def _copy_stream(device: torch.device) -> torch.Stream | None:
    return torch.Stream(device) if device.type in ("cuda", "xpu") else None


def copy_in_background(on_host: Tensor, device: torch.device) -> Tensor:
    """Starts a copy to the device, which overlaps with compute if the device supports streams.

    Call `use_background_copies` before the result is read or dropped.
    """
    stream = _copy_stream(device)
    if stream is None:
        return on_host.to(device, copy=True)
    on_device = torch.empty_like(on_host, device=device)
    # Kernels that were launched earlier may still use this memory.
    stream.wait_stream(torch.accelerator.current_stream(device))
    with stream:
        return on_device.copy_(on_host, non_blocking=True)


def use_background_copies(device: torch.device) -> None:
    """Makes subsequent kernels wait for the pending copies. Does not block the CPU."""
    stream = _copy_stream(device)
    if stream is not None:
        torch.accelerator.current_stream(device).wait_stream(stream)


def finish_background_copies(device: torch.device) -> None:
    """Blocks until the pending copies have finished reading host memory."""
    stream = _copy_stream(device)
    if stream is not None:
        stream.synchronize()


def is_out_of_memory(error: BaseException | None) -> bool:
    """Returns whether a failed allocation caused an error, even if a library has wrapped it."""
    while error is not None:
        has_sign = any(sign in str(error) for sign in _OUT_OF_MEMORY_SIGNS)
        if has_sign or isinstance(error, torch.OutOfMemoryError | MemoryError):
            return True
        error = error.__context__
    return False
