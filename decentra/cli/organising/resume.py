"""`decentra resume`: continues a run that has ended."""

from __future__ import annotations

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer


@app.command()
def resume(run_dir: RunDirArg, service: ServiceOpt = None, as_json: JsonOpt = False) -> None:
    """Continue a run that has ended, from its last weights.

    A sync run that was stopped early completes its rounds. Otherwise this adds the run's
    budget once more. Peers join again with the same invite. The host need not be running.
    """
    from decentra.host.resume import resume_run
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    answer = run_once(lambda: resume_run(RunDir(run_dir), service))
    print_answer(answer, as_json=as_json)
