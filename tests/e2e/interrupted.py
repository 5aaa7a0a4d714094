"""A decentra process that gets a signal at a chosen moment, whatever the machine's speed: at an
event of Python's audit hooks.
"""

from __future__ import annotations

import os
import subprocess
import sys

CODE = """
import os, signal, sys
event, words, number, *args = sys.argv[1:]
sys.argv[1:] = args
def hear(heard, told):
    if heard == event and told and words in str(told[0]) and not came:
        came.append(True)
        os.kill(os.getpid(), int(number))
came = []
sys.addaudithook(hear)
from decentra.cli.main import main
main()
"""


def interrupted(
    event: str, words: str, number: int, *args: str, **env: str
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end; the signal comes at the first ``event`` whose first argument holds
    ``words``, such as ``import`` of ``torch``.
    """
    line = [sys.executable, "-c", CODE, event, words, str(int(number)), *args]
    return subprocess.run(
        line, capture_output=True, text=True, timeout=120, check=False, env=os.environ | env
    )
