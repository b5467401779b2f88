"""etcd's `/livez` and `/readyz`: named checks with a plain-text report, which Kubernetes uses as probes."""

from typing import Final
from urllib.parse import parse_qs

_LINEARIZABLE_READ: Final = "linearizable_read"
_SERIALIZABLE_READ: Final = "serializable_read"  # the state is in memory, so a process that answers passes it

_PROBES: Final = {
    "/livez": (_SERIALIZABLE_READ,),
    "/readyz": (_SERIALIZABLE_READ, _LINEARIZABLE_READ),
}
CHECKS: Final = _PROBES | {f"{probe}/{check}": (check,) for probe, checks in _PROBES.items() for check in checks}
"""The checks of each path."""


def report(path: str, query: str, not_ready: str | None) -> tuple[int, bytes]:
    """The status and body for `path`, given the reason why the node cannot serve, if any.

    `query` may have `verbose`, and `exclude=CHECK` several times.
    """
    options = parse_qs(query, keep_blank_values=True)
    failures = {_LINEARIZABLE_READ: not_ready}
    results = {check: failures.get(check) for check in CHECKS[path] if check not in options.get("exclude", ())}

    lines = "".join(f"[-]{check} failed: {why}\n" if why else f"[+]{check} ok\n" for check, why in results.items())
    if any(results.values()):
        return 503, lines.encode()
    return 200, f"{lines}ok\n".encode() if "verbose" in options else b"ok\n"
