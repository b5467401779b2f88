"""The wrapper process of a scheduled command. It keeps running if the agent exits, limits the size of the command's
log, and records the outcome.

    python -I -S job.py RECORD LOCK_FD < TASK > LOG

The first line of RECORD identifies the run. This process appends a second line: empty on success, otherwise the reason
for the failure. This process and the command both hold a lock on RECORD through LOCK_FD. The run is still in progress
as long as the lock is held and the second line is missing. Only the standard library is imported.
"""

import json
import os
import subprocess
import sys
from contextlib import suppress
from typing import Any, Final

_LOG_SIZE_CHECK_INTERVAL_S: Final = 2.0


def run(task: dict[str, Any], lock: int) -> str:
    """Run the command; return the reason for its failure, or "" on success."""
    user = task["user"] or {}
    try:
        process = subprocess.Popen(
            task["command"],
            stdin=subprocess.DEVNULL,
            cwd=task["directory"],
            env=task["env"],
            pass_fds=(lock,),
            start_new_session=True,
            user=user.get("uid"),
            group=user.get("gid"),
            extra_groups=user.get("groups"),
        )
    except OSError as error:
        return f"cannot be started: {error}"

    while process.returncode is None:
        with suppress(subprocess.TimeoutExpired):
            process.wait(_LOG_SIZE_CHECK_INTERVAL_S)
        if process.returncode is None:
            truncate_log(sys.stdout.fileno(), task["log_bytes_max"])

    code = process.returncode
    if code == 0:
        return ""
    return f"was ended by signal {-code}" if code < 0 else f"ended with exit code {code}"


def truncate_log(log: int, bytes_max: int) -> None:
    """Empty the log file with the descriptor `log` if it is larger than `bytes_max`. The process that writes the log
    must have opened it in append mode.
    """
    if os.fstat(log).st_size > bytes_max:
        os.ftruncate(log, 0)


def main(record: str, lock: int) -> None:
    """Fork and return at once, so that the command runs under a process that is not the agent's child."""
    task = json.load(sys.stdin)
    if os.fork() == 0:
        reason = run(task, lock)
        with open(record, "a") as file:
            print(json.dumps(reason), file=file)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
