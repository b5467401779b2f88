"""Which logs `kv logs` reads, and how it prints their lines."""

import re
from pathlib import Path
from typing import Any, Final

from kvcli import output
from kvcli.options import settings
from kvcli.output import Mode, visible

# The end of an instance's id: its release and its number.
OF_RELEASE: Final = re.compile(r"-\d+-\d+$")


def directories(every: list[dict[str, Any]], names: tuple[str, ...]) -> dict[str, Path]:
    """The log directories of running tasks, and of ended ones that are named, by task id."""
    running = {each["service"] for each in every if each["state"] != "ended"}
    return {
        each["id"]: Path(each["directory"])
        for each in every
        if each["id"] in names
        or ((each["service"] in names or not names) and (each["state"] != "ended" or each["service"] not in running))
    }


def write(task_id: str, lines: list[bytes], named: bool, time: str = "") -> None:
    """Prints lines of one instance; `named`: with its id."""
    for line in lines:
        if settings().output is Mode.JSON:
            text = line.decode("utf-8", "backslashreplace")
            output.write_json({"id": task_id, "line": text} | ({"time": time} if time else {}))
        elif settings().output is Mode.RAW:
            output.write_bytes(line + b"\n")
        elif not named:
            output.write_line(line.decode("utf-8", "surrogateescape"))
        else:
            output.write_line(f"{time} {task_id} | ".lstrip() + visible(line.decode("utf-8", "backslashreplace")))
