"""Detects a script that a worker process runs a second time, because it has no main guard."""

import traceback

from decentra.errors import ConfigError

# The name under which multiprocessing imports the main script in a new process.
_REIMPORTED_MAIN = "__mp_main__"


def check_main_guard() -> None:
    """Raises ConfigError if this call comes from the top level of a re-imported main script."""
    for frame, _ in traceback.walk_stack(None):
        is_top_level = frame.f_code.co_name == "<module>"
        if is_top_level and frame.f_globals.get("__name__") == _REIMPORTED_MAIN:
            raise ConfigError(
                "a worker process, such as that of a DataLoader with num_workers > 0, is running "
                f"{frame.f_code.co_filename} again. Put the script's training code under the main "
                'guard: if __name__ == "__main__":'
            )
