"""Makes the helpers of tests/unit and tests/e2e importable here."""

import sys
from pathlib import Path

TESTS_DIR = Path(__file__).parents[2]
sys.path[:0] = [str(TESTS_DIR / "unit"), str(TESTS_DIR / "e2e")]
