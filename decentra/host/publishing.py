"""Exports a hosted run's model every few rounds and at its end, and uploads the exports.

Each export and each upload is a child process, so a failure or a slow link cannot disturb the run.
The folders in `RUN_DIR/exports` record what has been done, so a restarted host continues from them.
"""

import asyncio
import math
import shutil
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from decentra.devices.forecast import forecast_resources, initial_download_bytes
from decentra.errors import ConfigError, describe_error
from decentra.host.alerts import WarningReporter
from decentra.host.export_space import ExportSpace, count_bytes, count_planned_exports
from decentra.hub.upload import CHECK_OPTION, find_public_url
from decentra.ids import compute_digest
from decentra.monitoring.page_joining import HubModel
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import die_with_parent
from decentra.runtime.system import EventSink, backoff
from decentra.storage.files import Folder, check_free_disk
from decentra.storage.output_folder import OutputFolder

EXPORTS_DIR = "exports"
DONE_FILE = ".decentra-exported"  # marks a complete export with its revision, and is not uploaded
UPLOADED_FILE = ".uploaded"  # the repository, name and revision of the newest uploaded export
FINAL_SUFFIX = "-final"
POLL_S = 1.0
SPACE_POLL_S = 10.0
VISIBILITY_POLL_S = 20.0
FIRST_PAUSE_S = 10.0
MAX_PAUSE_S = 1800.0


@dataclass(frozen=True)
class PublishingOptions:
    """What a host publishes. By default, it exports nothing.

    Attributes:
        num_rounds: The rounds between two exports. With None, only the final model is exported.
        repository: The repository on the Hub that receives the exports, if any.
        num_kept: The number of exports to keep besides the final ones. With None, all are kept.

    Raises:
        ConfigError: `num_kept` would have no effect.
    """

    num_rounds: int | None = None
    repository: str | None = None
    num_kept: int | None = None

    def __post_init__(self) -> None:
        if self.num_kept is not None and self.num_rounds is None:
            raise ConfigError("--keep-exports has no effect without --export-every")


@dataclass(frozen=True)
class _Export:
    """One version of an export.

    Attributes:
        name: The name of its folder, and of its tag on the Hub.
        revision: Identifies the revoked peers of a final export, whose card changes with them. Any
            other export is superseded instead, and has no revision.
    """

    name: str
    revision: str = ""

    @property
    def is_final(self) -> bool:
        return self.name.endswith(FINAL_SUFFIX)


def _read_uploaded(run: RunDir, repository: str | None) -> _Export | None:
    """Returns the newest export that was uploaded to this repository."""
    with suppress(OSError):
        match (run.root / EXPORTS_DIR / UPLOADED_FILE).read_text(errors="replace").split():
            case [target, name, *revision] if target == repository:
                return _Export(name, "".join(revision))
    return None


@dataclass
class Publisher:
    """Publishes the model of one run.

    Attributes:
        run: The run's directory.
        state: The run's state, which the host keeps up to date.
        events: Receives a line for each export, upload, warning and failure.
        options: What to publish.
    """

    run: RunDir
    state: RunState
    events: EventSink
    options: PublishingOptions
    _uploading: _Export | None = None
    _public_url: str = ""

    @property
    def folder(self) -> Path:
        return self.run.root.absolute() / EXPORTS_DIR

    def get_hub_model(self) -> HubModel | None:
        """Returns the run's repository on the Hub, if it is public and has a model of this run."""
        uploaded = _read_uploaded(self.run, self.options.repository)
        if uploaded is None or not self._public_url:
            return None
        return HubModel(self._public_url, uploaded.is_final and uploaded.name == self.due_name())

    async def run_forever(self) -> None:
        """Exports and uploads the model whenever that is due, until the task is cancelled."""
        if self.options == PublishingOptions():
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat(self._find_missing, self._export, "exporting the model"))
            group.create_task(self._repeat(self._find_unsent, self._upload, "uploading the model"))
            group.create_task(self._watch_space())
            if self.options.repository is not None:
                group.create_task(self._check_repository(self.options.repository))
                group.create_task(self._watch_visibility(self.options.repository))

    async def _repeat(
        self,
        find_due: Callable[[], _Export | None],
        job: Callable[[_Export], Awaitable[None]],
        description: str,
    ) -> None:
        """Does each job that is due. The final model does not wait for an earlier one's retry."""
        pauses = backoff(FIRST_PAUSE_S, MAX_PAUSE_S)
        failed: _Export | None = None
        retry_at_s = -math.inf
        while True:
            due = find_due()
            if due is not None and due.is_final and due != failed:
                pauses, retry_at_s = backoff(FIRST_PAUSE_S, MAX_PAUSE_S), -math.inf
            if due is not None and time.monotonic() >= retry_at_s:
                try:
                    await job(due)
                    pauses = backoff(FIRST_PAUSE_S, MAX_PAUSE_S)
                except (ConfigError, OSError) as error:
                    reason = f"{description} failed, and will be retried: {describe_error(error)}"
                    self.events.emit("publishing-failed", reason=reason)
                    failed, retry_at_s = due, time.monotonic() + next(pauses)
            await asyncio.sleep(POLL_S)

    # ------------------------------------------------------------ Exports

    def _list_exports(self) -> list[_Export]:
        """Returns the complete exports, oldest first."""
        exports = []
        for mark in self.folder.glob(f"*/{DONE_FILE}"):
            with suppress(OSError):  # the organiser may be deleting it
                revision = mark.read_text(errors="replace").strip()
                exports.append((mark.stat().st_mtime_ns, mark.parent.name, revision))
        return [_Export(name, revision) for _, name, revision in sorted(exports)]

    def due_name(self) -> str:
        """Returns the name of the export that the run should have now, or "" if there is none."""
        state = self.state
        rollback = f"-rollback-{state.branch}" if state.branch else ""
        if state.is_stopping and not state.is_over:
            return ""
        num_rounds = self.options.num_rounds
        if state.is_over:
            number = state.num_rounds
        else:
            number = 0 if num_rounds is None else state.num_rounds - state.num_rounds % num_rounds
        if not number:
            names = [export.name.removesuffix(FINAL_SUFFIX) for export in self._list_exports()]
            if not names or names[-1].endswith(rollback):
                return ""
            # The newest export has discarded weights, and is superseded at once.
            number = state.branch_points[-1].restored_round if state.branch_points else 0
        return f"checkpoint-{number:06}{rollback}{FINAL_SUFFIX if state.is_over else ''}"

    def _find_missing(self) -> _Export | None:
        name = self.due_name()
        revoked = sorted(self.state.revoked_names()) if self.state.is_over else []
        due = _Export(name, compute_digest("/".join(revoked).encode())[:16] if revoked else "")
        return due if name and due not in self._list_exports() else None

    async def _export(self, export: _Export) -> None:
        space = await self._measure_space()
        if export.is_final:
            check_free_disk(self.folder, space.export_bytes, "the final model")
            self.events.emit("published", reason="exporting the final model; keep the host running")
        else:
            num_bytes = space.reserved_bytes + 2 * space.export_bytes
            description = "an export, with a reserve for the run and its final model,"
            check_free_disk(self.folder, num_bytes, description)
        target = self.folder / export.name
        await _run_module("decentra.cli.main", "pull", self.run.root.absolute(), target)
        (target / DONE_FILE).write_text(export.revision)
        self.events.emit("published", reason=f"exported the model to {target}")
        await self._delete_old_exports()

    async def _delete_old_exports(self) -> None:
        if self.options.num_kept is None:
            return
        exports = [export for export in self._list_exports() if not export.is_final]
        for export in exports[: -self.options.num_kept]:
            if export != self._uploading:
                (self.folder / export.name / DONE_FILE).unlink()
                await asyncio.to_thread(OutputFolder(self.folder / export.name, "pull").delete)

    # ------------------------------------------------------------ Uploads

    def _find_unsent(self) -> _Export | None:
        """Returns the newest export if it is still to be uploaded. A slow upload skips some."""
        if self.options.repository is None or not (exports := self._list_exports()):
            return None
        missing = self._find_missing()
        is_outdated = missing is not None and missing.name == exports[-1].name
        is_uploaded = exports[-1] == _read_uploaded(self.run, self.options.repository)
        return None if is_outdated or is_uploaded else exports[-1]

    async def _upload(self, export: _Export) -> None:
        repository = self.options.repository
        assert repository is not None
        self._uploading = export
        try:
            await _run_module("decentra.hub.upload", self.folder / export.name, repository)
        finally:
            self._uploading = None
        note = f"{repository} {export.name} {export.revision}".strip()
        Folder(self.folder).replace(UPLOADED_FILE, note.encode())
        self.events.emit("published", reason=f"uploaded {export.name} to {repository}")
        await self._check_visibility(repository)

    async def _check_repository(self, repository: str) -> None:
        """Reports a repository with another model at once, long before the first upload fails."""
        if _read_uploaded(self.run, repository) is None:
            try:
                run_id = self.run.manifest().run_id()
                await _run_module("decentra.hub.upload", CHECK_OPTION, run_id, repository)
            except (ConfigError, OSError) as error:
                reason = f"the host will not upload anything: {describe_error(error)}"
                self.events.emit("publishing-failed", reason=reason)

    async def _watch_visibility(self, repository: str) -> None:
        """Follows the repository's visibility, which the organiser changes on the Hub."""
        while True:
            await self._check_visibility(repository)
            await asyncio.sleep(VISIBILITY_POLL_S)

    async def _check_visibility(self, repository: str) -> None:
        url = await find_public_url(repository)
        self._public_url = self._public_url if url is None else url

    # ------------------------------------------------------------ Space

    async def _watch_space(self) -> None:
        reporter = WarningReporter(self.events)
        while True:
            warnings = {}
            if not self.state.is_over:
                space = await self._measure_space()
                warnings["exports_disk"] = space.disk_warning()
                if self.options.repository is not None and not self._public_url:
                    warnings["exports_hub"] = space.hub_warning()
            reporter.update({kind: text for kind, text in warnings.items() if text})
            await asyncio.sleep(SPACE_POLL_S)

    async def _measure_space(self) -> ExportSpace:
        manifest = self.run.manifest()
        folders = (self.run.host, self.run.initial_checkpoint)
        used_bytes = sum([await asyncio.to_thread(count_bytes, folder) for folder in folders])
        options = self.options
        num_planned = num_stored = count_planned_exports(self.state, options.num_rounds)
        if options.num_kept is not None:
            num_present = sum(not export.is_final for export in self._list_exports())
            # An export is deleted after the next one is complete, and the final model comes on top.
            num_stored = min(num_planned, max(0, options.num_kept - num_present) + 2)
        run_bytes = round(forecast_resources(manifest)["host_disk_bytes"])
        return ExportSpace(
            export_bytes=max(1, initial_download_bytes(manifest)),
            free_bytes=shutil.disk_usage(self.run.root).free,
            reserved_bytes=max(0, run_bytes - used_bytes),
            num_exported=self.state.num_rounds // options.num_rounds if options.num_rounds else 0,
            num_planned=num_planned,
            num_stored=num_stored,
        )


async def _run_module(module: str, *arguments: str | Path) -> None:
    """Runs a Python module in a child process.

    The child keeps the host's priority. With a lower one, it would starve on a machine whose cores
    are busy with training.

    Raises:
        ConfigError: The process has failed. The message is the last line that it printed.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", module, *map(str, arguments)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        preexec_fn=die_with_parent,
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
