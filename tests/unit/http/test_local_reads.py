"""Reads at level ONE are executed together only if several connections send them at the same moment."""

from unittest.mock import Mock

import pytest

from kvstore.http.local_reads import LocalReads


@pytest.fixture
def loop():
    return Mock(time=Mock(return_value=10.0))


def run_next_turn(loop):
    (scheduled,) = loop.call_soon.call_args_list
    loop.call_soon.reset_mock()
    scheduled.args[0]()


def test_single_client_is_never_delayed(loop):
    reads = LocalReads(loop, Mock())
    connection = object()
    for _ in range(3):
        call = Mock(protocol=connection)
        reads.start(call, timeout_s=2.0)
        call.execute.assert_called_once_with(b"", 12.0)


def test_clients_that_read_at_different_times_are_not_delayed(loop):
    reads = LocalReads(loop, Mock())
    for call in (Mock(), Mock(), Mock()):
        loop.time.return_value += 0.001
        reads.start(call, timeout_s=2.0)
        call.execute.assert_called_once()


def test_concurrent_reads_are_executed_together_although_one_fails(loop):
    fail = Mock()
    error = ValueError()
    reads = LocalReads(loop, fail)
    calls = [Mock(), Mock(), Mock()]
    calls[1].execute.side_effect = error

    for call in calls:
        reads.start(call, timeout_s=2.0)
    assert [call.execute.called for call in calls] == [True, False, False]

    run_next_turn(loop)
    for call in calls:
        call.execute.assert_called_once_with(b"", 12.0)
    fail.assert_called_once_with(calls[1], error)


def test_pipelined_read_behind_a_deferred_one_is_not_lost(loop):
    reads = LocalReads(loop, Mock())
    first = Mock()
    deferred = Mock()
    pipelined = Mock(protocol=deferred.protocol)
    deferred.execute.side_effect = lambda *_: reads.start(pipelined, timeout_s=2.0)

    reads.start(first, timeout_s=2.0)
    reads.start(deferred, timeout_s=2.0)
    run_next_turn(loop)
    run_next_turn(loop)

    pipelined.execute.assert_called_once()
