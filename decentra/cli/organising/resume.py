"""`decentra resume`: continues a run that has ended."""

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer
lazy from decentra.host.admin_client import open_admin_client
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_once


@app.command()
def resume(run_dir: RunDirArg, service: ServiceOpt = None, as_json: JsonOpt = False) -> None:
    """Continue a run that has ended, from its last weights.

    A run that was stopped early trains for the rest of its budget (its epochs, rounds or tokens).
    An async run with custom training loops instead restarts its budget from zero.

    A run that completed its budget trains for the same amount again, if it is a sync run or uses
    custom training loops. To continue any other completed run, use 'decentra stage --extend'.

    A checkpoint from the end of the run is kept. The host does not need to be running for this
    command. Peers rejoin with the same invite.
    """

    async def resume_run() -> str:
        async with open_admin_client(RunDir(run_dir), service) as organiser:
            return await organiser.resume()

    answer = run_once(resume_run)
    print_answer(answer, as_json=as_json)
