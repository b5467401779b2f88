"""A request completes once, whatever competes for it."""

from unittest.mock import Mock

import pytest

from kvstore.errors import NoLeader
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.node.base.request_timeouts import AppliedWaits, Expired, RequestTimeouts
from kvstore.node.store import Pending

DEADLINE_S = 1.0
INDEX = 7


class Request(Pending):
    def __init__(self):
        self.errors = []

    def on_error(self, error):
        self.errors.append(error)


class Node:
    def __init__(self):
        self.loop = Mock(**{"time.return_value": 0.0})
        self.timeouts = RequestTimeouts(self.loop)
        self.owner = Mock()

    def begin(self, kind):
        request = Request()
        match kind:
            case "read":
                request.begin_read(self.owner, Level.ONE, DEADLINE_S)
            case "attached read":
                request.begin_attached_read(self.owner, Level.QUORUM, DEADLINE_S, self.timeouts)
            case "local write":
                request.begin_local_write(1)
            case "write" | "attached write":
                request.begin_write([commands.put(b"k", b"v")], 2, Level.QUORUM, DEADLINE_S)
                if kind == "attached write":
                    request.attach(self.owner, self.timeouts)
        return request

    def pass_the_deadline(self):
        self.loop.time.return_value = 2 * DEADLINE_S
        _, sweep = self.loop.call_later.call_args.args
        sweep()


@pytest.fixture
def node():
    return Node()


@pytest.mark.parametrize("kind", ["read", "attached read", "local write", "write", "attached write"])
def test_second_outcome_is_refused(node, kind):
    request = node.begin(kind)
    first = NoLeader("first")
    request.finish(request.on_error, first)

    request.detach()  # this must not open it again
    with pytest.raises(AssertionError, match="complete already"):
        request.finish(request.on_error, NoLeader("second"))

    assert request.errors == [first]


def test_request_is_complete_although_its_callback_fails(node):
    request = node.begin("attached read")
    with pytest.raises(ZeroDivisionError):
        request.finish(lambda: 1 / 0)

    with pytest.raises(AssertionError, match="complete already"):
        request.finish(request.on_error, NoLeader("second"))


@pytest.mark.parametrize("kind", ["attached read", "attached write"])
def test_only_an_attached_request_expires(node, kind):
    attached, detached, completed = (node.begin(kind) for _ in range(3))
    detached.detach()
    completed.finish(completed.on_error, NoLeader("no leader"))
    assert list(attached._bucket) == [attached]  # the others, with their values, do not stay until the deadline

    node.pass_the_deadline()

    ((expired, error),) = [call.args for call in node.owner.on_failed.call_args_list]
    assert (expired, type(error)) == (attached, Expired)


def test_only_an_attached_read_is_told_of_its_index(node):
    applied = AppliedWaits()
    reached = []
    attached, detached = node.begin("attached read"), node.begin("attached read")
    for read in (attached, detached):
        read.wait_for_index(INDEX, applied, reached.append)
    detached.detach()

    applied.reached(INDEX - 1)
    assert not reached
    applied.reached(INDEX)
    assert reached == [attached]
