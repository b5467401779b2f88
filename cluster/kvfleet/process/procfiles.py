"""The `release` process type of a Procfile. Its command runs once, to completion, before the agent starts the other
process types.
"""

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from kvfleet import limits
from kvfleet.process.logs import last_lines
from kvfleet.process.program import Program, build_task
from kvfleet.process.runner import TASKS_DIR
from kvfleet.process.supervisor import Supervisor
from kvstore.errors import LocalError

RELEASE_PROCESS_TYPE: Final = "release"
_RELEASE_TASK_DIR: Final = "procfile"
_POLL_S: Final = 0.05


class ReleaseFailed(LocalError):
    """The release command did not exit with status 0; the message includes its last lines of output."""

    exit_code = 4


async def run_release(program: Program, others: Iterable[str], directory: Path, user: str) -> None:
    """Run the Procfile's release command, `program`, and wait for it to exit. `others` are the ids of the Procfile's
    other tasks. If one of them is already running, the command is skipped: the agent has merely been restarted, and the
    release has not changed. `directory` is the agent's directory. Raises ReleaseFailed, BadRequest.
    """
    if any(Supervisor(directory / TASKS_DIR).status(task_id).state != "ended" for task_id in others):
        return

    supervisor = Supervisor(directory / _RELEASE_TASK_DIR)
    try:
        # If the command is still running, an earlier agent was killed while waiting for it.
        if supervisor.status(RELEASE_PROCESS_TYPE).state == "ended":
            supervisor.remove(RELEASE_PROCESS_TYPE)
            supervisor.start(
                RELEASE_PROCESS_TYPE, msgspec.structs.replace(build_task(program, {}, user=user), once=True)
            )
        while (status := supervisor.status(RELEASE_PROCESS_TYPE)).state != "ended":
            await asyncio.sleep(_POLL_S)
    finally:
        await supervisor.stop(RELEASE_PROCESS_TYPE)

    if status.code != 0:
        tail = last_lines(supervisor.task_dir(RELEASE_PROCESS_TYPE), limits.FLEET_ERROR_LOG_LINES)
        headline = f"the Procfile's release command {status.last or 'was interrupted'}, so nothing was started"
        raise ReleaseFailed("\n".join([headline, *(line.decode(errors="replace") for line in tail)]))
