"""A job that outlives a cancellation reports its error once, to its caller."""

import asyncio

import pytest

from decentra.peer.tasks import uncancellable


def test_the_error_of_a_cancelled_job_is_raised_and_not_logged():
    logged = []

    async def fail_late():
        await asyncio.sleep(0.01)
        raise OSError("the disk is full")

    async def cancel_it():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
        caller = asyncio.create_task(uncancellable(fail_late()))
        await asyncio.sleep(0)
        caller.cancel()
        with pytest.raises(OSError, match="disk is full"):
            await caller

    asyncio.run(cancel_it())
    assert logged == []
