"""GPUs and drivers that the installed torch cannot use, with stand-ins for the device queries."""

import ctypes
from types import SimpleNamespace

import pytest
import torch

from decentra.devices.plan import PlanRequest, choose_accelerators
from decentra.devices.survey import read_machine
from decentra.doctor.accelerators import check_accelerators
from decentra.doctor.finding import Level
from decentra.errors import ConfigError

CUDA_13 = "sm_75 sm_80 sm_86 sm_90 sm_100 sm_120"
CUDA_12_6 = "sm_50 sm_60 sm_70 sm_75 sm_80 sm_86 sm_90"
ROCM = "gfx90a:xnack- gfx942 gfx1030 gfx1100"


def imitate(monkeypatch: pytest.MonkeyPatch, targets: str, *cards: int | str) -> None:
    """Makes torch report GPUs with these compute capabilities or AMD architectures."""

    def properties(index: int) -> SimpleNamespace:
        card = cards[index]
        if isinstance(card, str):
            return SimpleNamespace(name="Radeon", gcnArchName=card)
        return SimpleNamespace(name="GeForce", major=card // 10, minor=card % 10)

    monkeypatch.setattr(torch.version, "hip", "7.0" if "gfx" in targets else None)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: len(cards))
    monkeypatch.setattr(torch.accelerator, "get_memory_info", lambda _index: (8 << 30, 8 << 30))
    monkeypatch.setattr(torch.cuda, "get_device_properties", properties)
    monkeypatch.setattr(torch.cuda, "get_arch_list", targets.split)


@pytest.mark.parametrize(
    ("targets", "card", "remedy"),
    [
        (CUDA_13, 70, "No build"),
        (f"{CUDA_13} compute_120", 61, "No build"),
        (CUDA_12_6, 120, "newer CUDA version"),
        ("sm_100a compute_100a", 103, "newer CUDA version"),
        (ROCM, "gfx1031", "HSA_OVERRIDE_GFX_VERSION"),
    ],
)
def test_a_gpu_without_kernels_is_refused_with_a_remedy(
    targets: str, card: int | str, remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate(monkeypatch, targets, card)
    assert check_accelerators().level is Level.FAIL
    for device in ("auto", "cuda:0"):
        with pytest.raises(ConfigError, match=f"no kernels.*{remedy}.*--device cpu"):
            choose_accelerators(read_machine(device), PlanRequest(device=device))
    assert choose_accelerators(read_machine("cpu"), PlanRequest(device="cpu")) == []


@pytest.mark.parametrize(
    ("targets", "card"),
    [
        (CUDA_13, 75),
        (CUDA_13, 89),
        (CUDA_13, 121),
        (CUDA_12_6, 61),
        (f"{CUDA_12_6} compute_90", 120),
        (ROCM, "gfx90a:sramecc+:xnack-"),
        (ROCM, "gfx1100"),
        ("gfx10-3-generic", "gfx1031"),
    ],
)
def test_a_gpu_with_compatible_kernels_is_used(
    targets: str, card: int | str, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate(monkeypatch, targets, card)
    assert len(choose_accelerators(read_machine(), PlanRequest())) == 1


def test_a_supported_gpu_is_used_beside_an_old_one(monkeypatch: pytest.MonkeyPatch) -> None:
    imitate(monkeypatch, CUDA_13, 61, 86)
    (chosen,) = choose_accelerators(read_machine(), PlanRequest())
    assert chosen.device == "cuda:1"
    finding = check_accelerators()
    assert finding.level is Level.WARN
    assert "cuda:0 cannot be used" in finding.detail


def imitate_driver(monkeypatch, status, cuda_version):
    """Makes a build of torch for CUDA 13 find no GPU, beside an NVIDIA driver."""

    def get_version(pointer):
        ctypes.cast(pointer, ctypes.POINTER(ctypes.c_int)).contents.value = cuda_version

    driver = SimpleNamespace(cuInit=lambda _flags: status, cuDriverGetVersion=get_version)
    monkeypatch.setattr(ctypes, "CDLL", lambda _name: driver)
    monkeypatch.setattr(torch.version, "cuda", "13.2")
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")


@pytest.mark.parametrize(
    ("status", "cuda_version", "remedy"),
    [(0, 12040, "only CUDA 12.4.*version 580"), (803, 13000, "CUDA error 803.*reboot")],
)
def test_an_unusable_driver_is_refused_with_a_remedy(status, cuda_version, remedy, monkeypatch):
    imitate_driver(monkeypatch, status, cuda_version)
    assert check_accelerators().level is Level.FAIL
    with pytest.raises(ConfigError, match=f"{remedy}.*--device cpu"):
        choose_accelerators(read_machine(), PlanRequest())
    assert choose_accelerators(read_machine("cpu"), PlanRequest(device="cpu")) == []


def test_an_old_driver_without_a_gpu_is_no_problem(monkeypatch):
    imitate_driver(monkeypatch, 100, 12040)
    assert choose_accelerators(read_machine(), PlanRequest()) == []
