"""The hivemind adapter: p2p node, signed DHT records, streams between peers. The only place that
imports hivemind.

Its package is entered without running its ``__init__``, which loads an averager, an optimizer and
scipy. None of them is used here, and every process would wait for them at its start.
"""

import importlib.util
import sys

if "hivemind" not in sys.modules and (_spec := importlib.util.find_spec("hivemind")) is not None:
    sys.modules["hivemind"] = importlib.util.module_from_spec(_spec)
