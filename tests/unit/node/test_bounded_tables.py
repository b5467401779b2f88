"""What a node keeps for peers and clients stays within its bounds."""

import asyncio
from types import SimpleNamespace

from kvstore.node.base.calls import Calls
from kvstore.node.base.request_timeouts import RequestTimeouts
from kvstore.node.datatypes.keys import DUMP_COPIES_MAX, DumpCopyCache
from kvstore.node.membership.overview import DIGEST_EVERY_ENTRIES, DIGESTS_KEPT, Digests
from kvstore.node.peer_api import DRAIN, EMPTY
from kvstore.transport.messages import Call
from tests.support.steady import eventually


async def test_calls_beyond_the_bound_are_refused_as_overloaded():
    async def handler(_peer, _request):
        return EMPTY

    loop = asyncio.get_running_loop()
    sent = []
    calls = Calls(loop, RequestTimeouts(loop), lambda _peer, message: sent.append(message), first_id=1)
    calls.serve(DRAIN, handler, served_max=2)

    for number in range(3):
        calls.on_message("n2", Call(number, DRAIN.name, []))
    await eventually(lambda: calls.incoming_call_count == 0)
    assert {each.id: each.error and each.error["code"] for each in sent} == {0: None, 1: None, 2: "overloaded"}


def test_only_the_newest_digests_are_kept():
    digests = Digests()
    indices = [number * DIGEST_EVERY_ENTRIES for number in range(DIGESTS_KEPT + 2)]
    for index in range(indices[-1] + 1):
        machine = SimpleNamespace(applied_index=index, digest=-index)
        digests.record(machine)
    assert digests.by_index(machine) == {index: -index for index in indices[2:]}


async def test_oldest_copy_of_a_dumped_key_makes_room_for_a_new_one():
    cache = DumpCopyCache()
    names = [(b"key", number) for number in range(DUMP_COPIES_MAX + 1)]
    for name in names:
        cache[name] = object()
    assert list(cache) == names[1:]
