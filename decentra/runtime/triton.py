"""Allows GPU training on a machine without a C compiler. Imports neither torch nor Triton.

The Linux GPU builds of torch install Triton, which compiles C code when it launches its first
kernel. TRL's loss and a few torch operations use Triton if it is installed, and fall back to plain
torch otherwise.
"""

import os
import shutil
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

# The headers must be those of the running Python, which need not be the distribution's default.
INSTALL_BUILD_TOOLS = f"sudo apt install gcc python{sysconfig.get_python_version()}-dev"


def missing_build_tools() -> list[str]:
    """Returns the build tools that Triton requires and that are not installed."""
    missing = []
    compilers = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]
    if not any(map(shutil.which, compilers)):
        missing.append("a C compiler")
    if not Path(sysconfig.get_path("include", "posix_prefix"), "Python.h").is_file():
        missing.append("Python's headers")
    return missing


def hide_unusable_triton() -> None:
    """Makes Triton appear uninstalled if build tools are missing. Call before importing torch."""
    if "triton" not in sys.modules and find_spec("triton") and missing_build_tools():
        sys.modules["triton"] = None  # type: ignore[assignment]


def has_triton(device_type: str) -> bool:
    """Returns whether libraries can run Triton kernels on this type of device."""
    return device_type in ("cuda", "xpu") and not is_triton_hidden() and bool(find_spec("triton"))


def is_triton_hidden() -> bool:
    """Returns whether `hide_unusable_triton` has hidden Triton in this process."""
    return "triton" in sys.modules and sys.modules["triton"] is None
