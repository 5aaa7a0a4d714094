"""Lets a GPU train on a machine without a C compiler. It imports neither torch nor Triton.

The GPU builds of torch for Linux install Triton, which compiles C code at its first kernel. TRL's
loss and a few operations of torch use Triton whenever it is installed, and plain torch otherwise.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path


def missing_build_tools() -> list[str]:
    """Returns what Triton needs and this machine lacks."""
    missing = []
    compilers = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]
    if not any(map(shutil.which, compilers)):
        missing.append("a C compiler")
    if not Path(sysconfig.get_path("include", "posix_prefix"), "Python.h").is_file():
        missing.append("Python's headers")
    return missing


def hide_unusable_triton() -> None:
    """Makes Triton look uninstalled if it could not compile. Call it before torch is imported."""
    if "triton" not in sys.modules and find_spec("triton") and missing_build_tools():
        sys.modules["triton"] = None  # type: ignore[assignment]


def is_triton_hidden() -> bool:
    """Returns whether `hide_unusable_triton` has acted in this process."""
    return "triton" in sys.modules and sys.modules["triton"] is None
