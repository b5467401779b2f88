"""`GET /v1/odds`: the availability of clusters of n nodes, as `kv odds -o json` prints it, for the web page's
calculator.

It does not use the store. It is computed on the event loop one row at a time, so that other work runs in between: a
row of the largest cluster takes about 2 ms the first time. NumPy takes 10 MiB and a node needs it for nothing else,
so it is imported in a thread on first use.
"""

import asyncio
import importlib
import re
from functools import lru_cache
from typing import Final

import msgspec

from kvstore import limits
from kvstore.errors import BadRequest
from kvstore.http.answer import JSON, Answer, content_type
from kvstore.http.operations import Operation, Response
from kvstore.http.parse import Parameter, Params, Query
from kvstore.http.request import Request, Services

NODES_DEFAULT: Final = "1-9"
P_DEFAULT: Final = "0.01"
_RANGE: Final = re.compile(r"([1-9][0-9]?)(?:-([1-9][0-9]?))?")
_NODES: Final = re.compile(rf"{_RANGE.pattern}(?:,{_RANGE.pattern})*")
_SHARE: Final = re.compile(r"0(?:\.[0-9]{1,18})?|1(?:\.0{1,18})?")


class OddsLosses(msgspec.Struct):
    """One number for each quantity. Null nines mean that nothing is lost."""

    documented: float | None
    raft: float | None
    one: float | None
    quorum: float | None
    all: float | None


class OddsRow(msgspec.Struct):
    """A cluster of n nodes: chances, their nines, and seconds without service in a year."""

    n: int
    majority: int
    documented: float
    raft: float
    one: float
    quorum: float
    all: float
    nines: OddsLosses
    downtime_s_per_year: OddsLosses
    even_warning: bool


class OddsBody(msgspec.Struct):
    """The odds while each node is down with chance `p`, independently of the others."""

    p: float
    rows: list[OddsRow]


class _Nodes(Parameter):
    def __init__(self) -> None:
        description = f"Numbers of nodes: 3, or 1-9, or 3,5,7; at most {limits.ODDS_ASKED_ROWS_MAX} of them."
        schema = {"type": "string", "pattern": f"^{_NODES.pattern}$", "examples": [NODES_DEFAULT]}
        super().__init__(
            "nodes", description, schema | {"default": NODES_DEFAULT, "maxLength": limits.ODDS_ASKED_CHARS_MAX}
        )

    def of(self, params: Params) -> tuple[int, ...]:
        """Its values, ascending. Raises BadRequest."""
        text = params.get(self.name, NODES_DEFAULT.encode()).decode("ascii", "replace")
        if len(text) > limits.ODDS_ASKED_CHARS_MAX or not _NODES.fullmatch(text):
            raise BadRequest(f"nodes must be like 3, 1-9 or 3,5,7, within 1-{limits.ODDS_ASKED_NODES_MAX}")

        node_counts: set[int] = set()
        for low, high in _RANGE.findall(text):
            if int(high or low) < int(low):
                raise BadRequest(f"nodes: {low}-{high} is not a valid range")
            node_counts.update(range(int(low), int(high or low) + 1))
        if len(node_counts) > limits.ODDS_ASKED_ROWS_MAX:
            raise BadRequest(f"at most {limits.ODDS_ASKED_ROWS_MAX} numbers of nodes are computed at once")
        return tuple(sorted(node_counts))


class _Share(Parameter):
    def __init__(self) -> None:
        schema = {"type": "string", "pattern": f"^(?:{_SHARE.pattern})$", "default": P_DEFAULT}
        super().__init__("p", "The chance that a node is down, from 0 to 1.", schema)

    def of(self, params: Params) -> float:
        """Its value. Raises BadRequest."""
        text = params.get(self.name, P_DEFAULT.encode()).decode("ascii", "replace")
        if not _SHARE.fullmatch(text):
            raise BadRequest("p must be a number from 0 to 1, like 0.01")
        return float(text)


NODES: Final = _Nodes()
P: Final = _Share()
ODDS: Final = Query(NODES, P)


GET_ODDS: Final = Operation(ODDS, {200: Response("A row for each number of nodes.", {JSON: OddsBody})})


async def get_odds(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """How likely clusters serve each level if nodes fail at random. `documented`: that no majority fails."""
    params = ODDS.parse(query)
    nodes = NODES.of(params)
    p = P.of(params)
    await asyncio.to_thread(importlib.import_module, "kvstore.availability")

    rows: list[msgspec.Raw] = []
    for n in nodes:
        rows.append(_row(n, p))
        await asyncio.sleep(0)
    return Answer(200, content_type(JSON), msgspec.json.encode({"p": p, "rows": rows}))


@lru_cache(maxsize=limits.ODDS_ROWS_CACHED_MAX)
def _row(n: int, p: float) -> msgspec.Raw:
    from kvstore import availability

    return msgspec.Raw(msgspec.json.encode(availability.odds_row(n, p)))
