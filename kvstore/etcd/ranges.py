"""Filtering, sorting and limiting the records of a range request."""

import heapq
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final

from kvstore.etcd.errors import INVALID_SORT, EtcdError
from kvstore.etcd.proto.kv_pb2 import KeyValue
from kvstore.etcd.proto.rpc_pb2 import RangeRequest, RangeResponse, ResponseHeader
from kvstore.util import slices

_SORT_KEYS: Final[dict[int, Callable[[KeyValue], Any]]] = {
    RangeRequest.KEY: lambda kv: kv.key,
    RangeRequest.VERSION: lambda kv: kv.version,
    RangeRequest.CREATE: lambda kv: kv.create_revision,
    RangeRequest.MOD: lambda kv: kv.mod_revision,
    RangeRequest.VALUE: lambda kv: kv.value,
}


def check_order(request: RangeRequest) -> None:
    """Raises EtcdError for an unknown sort order."""
    if request.sort_target not in _SORT_KEYS or not RangeRequest.NONE <= request.sort_order <= RangeRequest.DESCEND:
        raise EtcdError(*INVALID_SORT)


def descending(request: RangeRequest) -> bool:
    """Whether the response is in descending key order, which the store can read directly."""
    return request.sort_target == RangeRequest.KEY and request.sort_order == RangeRequest.DESCEND


def scans_all(request: RangeRequest) -> bool:
    """Whether the request has to examine all records, whatever its limit."""
    return request.sort_target != RangeRequest.KEY or any(
        (
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
    )


class Sorter:
    """`select` for a range of many pages, in slices: each page is sorted by itself, and the pages are merged."""

    def __init__(self, request: RangeRequest) -> None:
        self._request = request
        self._runs: list[deque[KeyValue]] = []
        self.count = 0
        self.dropped = False
        """Whether the limit has dropped a record."""

    def add(self, page: list[KeyValue]) -> list[KeyValue]:
        """Add the next page. Returns the records that are kept."""
        selected, dropped = select(self._request, page)
        self._runs.append(deque(selected))
        self.count += len(selected)
        self.dropped |= dropped
        return selected

    async def merge(self) -> deque[KeyValue]:
        """The records so far, sorted and limited."""
        request = self._request
        runs = map(_drained, self._runs)
        records: Iterator[KeyValue] = chain.from_iterable(runs)
        if request.sort_target != RangeRequest.KEY:
            reverse = request.sort_order == RangeRequest.DESCEND
            records = heapq.merge(*runs, key=_SORT_KEYS[request.sort_target], reverse=reverse)

        merged: deque[KeyValue] = deque()
        async for part in slices.split(records):
            merged += part[: request.limit - len(merged)] if request.limit > 0 else part

        self.dropped |= len(merged) < self.count
        self._runs = [merged]
        self.count = len(merged)
        return merged


def _drained(run: deque[KeyValue]) -> Iterator[KeyValue]:
    """Records are released one by one: freeing them all at once would take as long as sorting them."""
    while run:
        yield run.popleft()


def select(request: RangeRequest, found: list[KeyValue]) -> tuple[list[KeyValue], bool]:
    """Filters, sorts and limits records that are in key order (reversed if `descending`). Also returns whether the
    limit has dropped any.
    """
    if scans_all(request):
        found = [kv for kv in found if _within(request, kv)]
        if request.sort_target != RangeRequest.KEY:
            # Without a sort order, it is ascending.
            found.sort(key=_SORT_KEYS[request.sort_target], reverse=request.sort_order == RangeRequest.DESCEND)
    more = 0 < request.limit < len(found)
    return (found[: request.limit] if more else found), more


def part(request: RangeRequest, found: list[KeyValue]) -> bytes:
    """A part of an answer that has more of them (kvstore.etcd.service.Parts), with these records."""
    return answer(request, None, found, 0).SerializeToString()


def answer(
    request: RangeRequest, header: ResponseHeader | None, found: list[KeyValue], count: int, *, more: bool = False
) -> RangeResponse:
    """The response to `request`, from the records `found`, which are in key order (reversed if `descending`).

    `count` is the number of keys in the range; `more` is whether further records follow.
    """
    if request.count_only:
        return RangeResponse(header=header, count=count)
    found, left_out = select(request, found)
    if request.keys_only:
        for kv in found:
            kv.ClearField("value")
    return RangeResponse(header=header, kvs=found, more=more or left_out, count=count)


def _within(request: RangeRequest, kv: KeyValue) -> bool:
    return (
        kv.mod_revision >= request.min_mod_revision
        and kv.create_revision >= request.min_create_revision
        and (not request.max_mod_revision or kv.mod_revision <= request.max_mod_revision)
        and (not request.max_create_revision or kv.create_revision <= request.max_create_revision)
    )
