"""Plans and signs stages as `decentra stage` does."""

from typing import Any

from decentra.config import Manifest
from decentra.host.stage_plan import StageRequest, plan_stage
from decentra.protocol import log
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import sign_stage
from decentra.protocol.run_state import RunState


def next_stage(manifest: Manifest, state: RunState, run_key: Keypair, **request: Any) -> log.Staged:
    """Returns the entry for a request, which has the fields of `StageRequest`."""
    stage = plan_stage(manifest.inner, state, StageRequest(**request), state.learning_rate)
    return sign_stage(run_key, manifest.run_id(), stage)
