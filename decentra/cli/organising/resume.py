"""`decentra resume`: continues a run that has ended."""

from __future__ import annotations

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer


@app.command()
def resume(run_dir: RunDirArg, service: ServiceOpt = None, as_json: JsonOpt = False) -> None:
    """Continue a run that has ended, from its last weights.

    A run that was stopped early trains for the rest of its budget, except that an async run with
    custom training loops starts its budget from zero. A finished run gets the same budget again if
    it is a sync run or uses custom training loops. For other finished runs, use
    'decentra stage --extend'.

    The host keeps the weights from the end of the run, and does not need to be running for this
    command. Peers rejoin with the same invite.
    """
    from decentra.host.orders import open_organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    async def resume_run() -> str:
        async with open_organiser(RunDir(run_dir), service) as organiser:
            return await organiser.resume()

    answer = run_once(resume_run)
    print_answer(answer, as_json=as_json)
