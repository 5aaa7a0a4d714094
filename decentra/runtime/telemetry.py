"""Turns off the usage reports of the Hugging Face libraries. It imports none of them.

TRL would report the GPU and the model's architecture, and datasets the name of each loader.
"""

from __future__ import annotations

import os
import sys

# Each module reads its variable once, into a setting of the same name.
_SWITCHES = (
    ("huggingface_hub.constants", "HF_HUB_DISABLE_TELEMETRY", True),
    ("datasets.config", "HF_UPDATE_DOWNLOAD_COUNTS", False),
)


def disable_telemetry() -> None:
    """Acts on this process and its children. A variable that the user has set stays as it is."""
    for module_name, variable, value in _SWITCHES:
        if os.environ.get(variable):
            continue
        os.environ[variable] = str(int(value))
        if module_name in sys.modules:
            setattr(sys.modules[module_name], variable, value)
