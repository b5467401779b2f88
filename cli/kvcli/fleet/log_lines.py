"""Which logs `kv logs` reads, and how it prints their lines."""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

from kvcli import output
from kvcli.options import settings
from kvcli.output import Mode, visible


def service_of(name: str) -> str:
    """The service of an instance id, which ends with its release and its number. Other names stay as they are."""
    return re.sub(r"-\d+-\d+$", "", name)


def directories(tasks: list[dict[str, Any]], names: Collection[str]) -> dict[str, Path]:
    """The log directories of the named tasks and services, or else of all services, by task id."""
    running = {task["service"] for task in tasks if task["state"] != "ended"}
    by_task_id = {}
    for task in tasks:
        is_of_wanted_service = not names or task["service"] in names
        is_replaced = task["state"] == "ended" and task["service"] in running
        if task["id"] in names or (is_of_wanted_service and not is_replaced):
            by_task_id[task["id"]] = Path(task["directory"])
    return by_task_id


def write(task_id: str, lines: list[bytes], *, with_id: bool, time: str = "") -> None:
    """Print lines of one instance."""
    for line in lines:
        if settings().output is Mode.JSON:
            text = line.decode("utf-8", "backslashreplace")
            output.write_json({"id": task_id, "line": text} | ({"time": time} if time else {}))
        elif settings().output is Mode.RAW:
            output.write_bytes(line + b"\n")
        elif not with_id:
            output.write_line(line.decode("utf-8", "surrogateescape"))
        else:
            output.write_line(f"{time} {task_id} | ".lstrip() + visible(line.decode("utf-8", "backslashreplace")))
