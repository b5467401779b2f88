"""Before a run against an existing cluster: check that it responds, and announce which keys will be written.

The check writes nothing. Without it, a run against dead endpoints would last its full duration and prove nothing,
and the checkers would report the keys of an earlier run as values that nobody wrote.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import ClassVar, Final, NamedTuple

from kvjepsen import limits
from kvjepsen.run.access import Access
from kvjepsen.run.plan import BadPlan, Plan
from kvstore.errors import Forbidden, KvError, LocalError, Unauthenticated
from kvstore.util.plurals import plural
from kvstore.util.shell import shell_line

FINAL_WRITE_KEY: Final = "chaos/last"


class NoEndpointResponds(LocalError):
    """None of the endpoints answers. Nothing was written."""

    exit_code: ClassVar[int] = 3


class UnreachableEndpoint(NamedTuple):
    """An endpoint that does not answer, and why."""

    url: str
    why: str


async def probe_endpoints(nodes: Mapping[str, str], access: Access) -> list[UnreachableEndpoint]:
    """Probe every node (URLs by name), and return those that do not respond within CHAOS_ATTACH_S_MAX seconds.

    Raises NoEndpointResponds if none responds, and Unauthenticated or Forbidden if one rejects the credentials.
    """

    async def probe(url: str) -> UnreachableEndpoint | None:
        try:
            async with access.client([url], timeout_s=limits.CHAOS_ATTACH_S_MAX, sessions=False) as client:
                await client.cluster_document()
        except Unauthenticated, Forbidden:
            raise
        except (KvError, LocalError) as error:
            return UnreachableEndpoint(url, error.detail if isinstance(error, KvError) else str(error))
        return None

    results = await asyncio.gather(*map(probe, nodes.values()), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result

    unreachable = [result for result in results if isinstance(result, UnreachableEndpoint)]
    if len(unreachable) == len(nodes):
        raise NoEndpointResponds(_no_response_message(unreachable))
    return unreachable


async def require_unused_keys(plan: Plan, nodes: Mapping[str, str], access: Access) -> None:
    """Raise BadPlan if a key of any type has the prefix of one of the plan's workloads."""
    used: list[str] = []
    async with access.client(list(nodes.values()), timeout_s=limits.CHAOS_ATTACH_S_MAX, sessions=False) as client:
        with suppress(KvError, LocalError):  # the run itself shows that the cluster does not serve
            used = [f"{name}/" for name in plan.workloads if any(await client.count_keys(f"{name}/"))]
    if used:
        commands = "; ".join(shell_line("kv", "delete", "--prefix", prefix, "--all-types") for prefix in used)
        raise BadPlan(
            f"the cluster has keys that begin with {', '.join(used)}, but the checks need to know every write to such "
            f"keys. Nothing was written. If an earlier run left them, delete them: {commands}"
        )


def attach_notice(plan: Plan, nodes: Mapping[str, str], unreachable: Sequence[UnreachableEndpoint]) -> list[str]:
    """Return the lines to print before the load starts."""
    prefixes = ", ".join(f"{name}/" for name in plan.workloads)
    target = f"a cluster that runs already, at {plural(len(nodes), 'endpoint')}"
    lines = [f"{target}: keys that begin with {prefixes} are written to it, and {FINAL_WRITE_KEY}; they stay there"]
    return lines + [f"{endpoint.url} does not answer: {endpoint.why}" for endpoint in unreachable]


def _no_response_message(unreachable: Sequence[UnreachableEndpoint]) -> str:
    many = len(unreachable) > 1
    who = f"none of the {len(unreachable)} endpoints answers" if many else "the endpoint does not answer"
    why = "; ".join(dict.fromkeys(endpoint.why for endpoint in unreachable))
    return (
        f"{who} ({why}). Nothing was written, and no run was made. "
        "Without --endpoints a run starts a cluster of its own."
    )
