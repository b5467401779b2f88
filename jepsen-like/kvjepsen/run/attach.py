"""Before a run against an existing cluster: check that it responds, and announce which keys will be written.

The check writes nothing. Without it, a run against dead endpoints would last its full duration and prove nothing.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import ClassVar, Final, NamedTuple

from kvjepsen import limits
from kvjepsen.run.access import Access
from kvjepsen.run.plan import Plan
from kvstore.errors import Forbidden, KvError, LocalError, Unauthenticated
from kvstore.util.plurals import plural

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
        except (Unauthenticated, Forbidden):
            raise
        except (KvError, LocalError) as error:
            return UnreachableEndpoint(url, error.detail if isinstance(error, KvError) else str(error))
        return None

    probes = await asyncio.gather(*map(probe, nodes.values()), return_exceptions=True)
    for each in probes:
        if isinstance(each, BaseException):
            raise each
    unreachable = [each for each in probes if isinstance(each, UnreachableEndpoint)]
    if len(unreachable) == len(nodes):
        raise NoEndpointResponds(_no_response_message(unreachable))
    return unreachable


def attach_notice(plan: Plan, nodes: Mapping[str, str], unreachable: Sequence[UnreachableEndpoint]) -> list[str]:
    """Return the lines to print before the load starts."""
    prefixes = ", ".join(f"{name}/" for name in plan.workloads)
    available = f"a cluster that runs already, at {plural(len(nodes), 'endpoint')}"
    lines = [f"{available}: keys that begin with {prefixes} are written to it, and {FINAL_WRITE_KEY}; they stay there"]
    return lines + [f"{each.url} does not answer: {each.why}" for each in unreachable]


def _no_response_message(unreachable: Sequence[UnreachableEndpoint]) -> str:
    many = len(unreachable) > 1
    who = f"none of the {len(unreachable)} endpoints answers" if many else "the endpoint does not answer"
    why = "; ".join(dict.fromkeys(each.why for each in unreachable))
    return (
        f"{who} ({why}). Nothing was written, and no run was made. "
        "Without --endpoints a run starts a cluster of its own."
    )
