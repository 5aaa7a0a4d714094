"""Opens accelerate's experiment trackers so that each start continues the same tracked run.

Only the run's name and id, the names of peers and metrics, and the values are passed to a tracker.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from accelerate import PartialState
from accelerate.tracking import GeneralTracker, MLflowTracker, TensorBoardTracker, WandBTracker
lazy import mlflow

from decentra.config import Manifest
from decentra.monitoring.tracking.supervisor import Tracker

PROJECT = "decentra"
RUN_TAG = "decentra_run"


@dataclass(frozen=True)
class Backend:
    """A started tracker.

    Attributes:
        destination: Identifies the tracked run. It changes if the user selects another project or
            server.
        log: Logs the values of one round.
        finish: Flushes and closes the tracker.
    """

    destination: str
    log: Callable[[dict[str, float], int], None]
    finish: Callable[[], None]


def open_backend(tracker: Tracker, manifest: Manifest, folder: Path) -> Backend:
    """Starts a tracker. By default, it keeps its local files in `folder`."""
    PartialState(cpu=True)  # accelerate's trackers require it
    openers = {
        Tracker.TENSORBOARD: _open_tensorboard,
        Tracker.WANDB: _open_wandb,
        Tracker.MLFLOW: _open_mlflow,
    }
    return openers[tracker](manifest, folder)


def _open_tensorboard(manifest: Manifest, folder: Path) -> Backend:
    name = manifest.run_id()[:16]
    tracker = _started(TensorBoardTracker(name, folder))
    return Backend(name, tracker.log, tracker.finish)


def _open_wandb(manifest: Manifest, folder: Path) -> Backend:
    os.environ.setdefault("WANDB_DIR", str(folder))
    os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
    settings = {
        "console": "off",
        "disable_git": True,
        "save_code": False,
        "x_disable_meta": True,
        "x_disable_stats": True,
        "x_save_requirements": False,
    }
    project = os.environ.get("WANDB_PROJECT", PROJECT)
    run_id = manifest.run_id()[:16]
    tracker = _started(
        WandBTracker(project, id=run_id, name=manifest.name, resume="allow", settings=settings)
    )
    # W&B drops values whose step is not the newest, but peers report earlier rounds too.
    tracker.tracker.define_metric("*", step_metric="round")

    def log(values: dict[str, float], number: int) -> None:
        tracker.log({**values, "round": number})

    return Backend(tracker.tracker.path, log, tracker.finish)


def _open_mlflow(manifest: Manifest, folder: Path) -> Backend:
    os.environ.setdefault("MLFLOW_TRACKING_URI", f"sqlite:///{folder / 'mlflow.db'}")
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    experiment = os.environ.get("MLFLOW_EXPERIMENT_NAME", PROJECT)
    existing_runs = mlflow.search_runs(
        [mlflow.set_experiment(experiment).experiment_id],
        filter_string=f"tags.{RUN_TAG} = '{manifest.run_id()}'",
        output_format="list",
    )
    run_id = existing_runs[0].info.run_id if existing_runs else None
    tracker = _started(MLflowTracker(experiment, run_id=run_id, run_name=manifest.name))
    mlflow.set_tag(RUN_TAG, manifest.run_id())
    return Backend(tracker.tracker.info.run_id, tracker.log, tracker.finish)


def _started(tracker: GeneralTracker) -> GeneralTracker:
    tracker.start()
    return tracker
