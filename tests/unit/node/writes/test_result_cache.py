"""The cache of large results, when names are reused."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore import limits
from kvstore.model import commands
from kvstore.model.results import APPLIED, OpResult
from kvstore.model.settings import KEPT_ANSWER_BYTES_MAX
from kvstore.node.writes.large_results import EXPIRED_RESULT, LargeResults

OP = commands.atomic_batch((), (), idempotency_token=b"name")
FIRST = OpResult(APPLIED, revision=1, version=1, detail=b"first")
LATER = OpResult(APPLIED, revision=2, version=1, detail=b"later")


@pytest.fixture
def context(monkeypatch):
    monkeypatch.setattr(limits, "LARGE_RESULTS_BYTES_MAX", len(FIRST.detail))
    machine = SimpleNamespace(settings={KEPT_ANSWER_BYTES_MAX: 4}, kept_result=lambda _: EXPIRED_RESULT)
    return SimpleNamespace(loop=Mock(), state=SimpleNamespace(machine=machine))


@pytest.fixture
def cache(context):
    cache = LargeResults(context)
    cache.on_entry([OP], [FIRST])
    return cache


def test_retry_gets_the_result_after_an_empty_entry(cache):
    cache.on_entry([], [])
    results = [EXPIRED_RESULT]
    cache.on_entry([OP], results)
    assert results == [FIRST]


def test_reused_name_replaces_the_result_and_its_timer(cache, context):
    cache.on_entry([OP], [LATER])
    assert cache.first_result(OP) == LATER
    context.loop.call_later.return_value.cancel.assert_called_once()


def test_result_of_another_name_takes_the_room(cache):
    cache.on_entry([commands.atomic_batch((), (), idempotency_token=b"other")], [LATER])
    assert cache.first_result(OP) == EXPIRED_RESULT


def test_other_request_under_the_same_name_gets_nothing(cache, context):
    context.state.machine.kept_result = lambda _: None
    assert cache.first_result(OP) is None
