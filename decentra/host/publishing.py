"""Exports a hosted run's model every few rounds and at its end, and uploads the exports.

Each export and each upload is a child process, so a failure or a slow link cannot disturb the run.
The folders in `RUN_DIR/exports` record what has been done, so a restarted host continues from them.
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from decentra.devices.forecast import forecast_resources, initial_download_bytes
from decentra.errors import ConfigError, describe_error
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import die_with_parent
from decentra.runtime.system import EventSink, backoff
from decentra.storage.files import Folder, check_free_disk

EXPORTS_DIR = "exports"
DONE_FILE = ".decentra-exported"  # marks a complete export, and is not uploaded
UPLOADED_FILE = ".uploaded"  # the repository and the name of the newest uploaded export
POLL_S = 1.0
FIRST_PAUSE_S = 10.0
MAX_PAUSE_S = 1800.0
NICENESS = 10


@dataclass(frozen=True)
class Publisher:
    """Publishes the model of one run.

    Attributes:
        run: The run's directory.
        state: The run's state, which the host keeps up to date.
        events: Receives a line for each export, upload and failure.
        num_rounds: The rounds between two exports. With None, only the final model is exported.
        repository: The repository on the Hub that receives the exports, if any.
    """

    run: RunDir
    state: RunState
    events: EventSink
    num_rounds: int | None
    repository: str | None

    @property
    def folder(self) -> Path:
        return self.run.root.absolute() / EXPORTS_DIR

    async def keep_exporting(self) -> None:
        """Exports the model whenever that is due, until the task is cancelled."""
        await self._repeat(self._export_if_due, "exporting the model")

    async def keep_uploading(self) -> None:
        """Uploads each newest export, until the task is cancelled. A slow upload skips some."""
        await self._repeat(self._upload_if_due, "uploading the model")

    async def _repeat(self, job: Callable[[], Awaitable[None]], description: str) -> None:
        while True:
            for pause_s in backoff(FIRST_PAUSE_S, MAX_PAUSE_S):
                try:
                    await job()
                    break
                except (ConfigError, OSError) as error:
                    reason = f"{description} failed, and will be retried: {describe_error(error)}"
                    self.events.emit("publishing-failed", reason=reason)
                    await asyncio.sleep(pause_s)
            await asyncio.sleep(POLL_S)

    def _due_name(self) -> str:
        """Returns the name of the export that the run should have now, or "" if there is none."""
        state = self.state
        if state.is_over:
            number = state.num_rounds
        elif self.num_rounds is None or state.is_stopping:
            return ""
        else:
            number = state.num_rounds - state.num_rounds % self.num_rounds
        rollback = f"-rollback-{state.branch}" if state.branch else ""
        final = "-final" if state.is_over else ""
        return f"checkpoint-{number:06}{rollback}{final}" if number else ""

    async def _export_if_due(self) -> None:
        name = self._due_name()
        if not name or (self.folder / name / DONE_FILE).exists():
            return
        # Exports are never deleted, so they must leave the disk space that the run itself needs.
        manifest = self.run.manifest()
        run_bytes = round(forecast_resources(manifest)["host_disk_bytes"])
        num_bytes = run_bytes + initial_download_bytes(manifest)
        check_free_disk(self.folder, num_bytes, "an export, with a reserve for the run,")
        if self.state.is_over:
            self.events.emit("published", reason="exporting the final model; keep the host running")
        await _run_module("decentra.cli.main", "pull", self.run.root.absolute(), self.folder / name)
        (self.folder / name / DONE_FILE).touch()
        self.events.emit("published", reason=f"exported the model to {self.folder / name}")

    async def _upload_if_due(self) -> None:
        exports = list(self.folder.glob(f"*/{DONE_FILE}"))
        if self.repository is None or not exports:
            return
        newest = max(exports, key=os.path.getmtime).parent
        note = f"{self.repository} {newest.name}".encode()
        if Folder(self.folder).read(UPLOADED_FILE) != note:
            await _run_module("decentra.hub.upload", newest, self.repository)
            Folder(self.folder).replace(UPLOADED_FILE, note)
            self.events.emit("published", reason=f"uploaded {newest.name} to {self.repository}")


async def _run_module(module: str, *arguments: str | Path) -> None:
    """Runs a Python module at a low priority.

    Raises:
        ConfigError: The process has failed. The message is the last line that it printed.
    """

    def prepare() -> None:
        die_with_parent()
        os.nice(NICENESS)

    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", module, *map(str, arguments)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        preexec_fn=prepare,
    )
    try:
        errors = (await process.communicate())[1].decode(errors="replace")
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if process.returncode:
        last_line = errors.strip().rpartition("\n")[2].removeprefix("decentra: ")
        raise ConfigError(last_line or f"the process ended with exit code {process.returncode}")
