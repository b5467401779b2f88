"""A refusal for lack of room names the one bound that was reached."""

import asyncio

import pytest

from kvstore.errors import NoLeader
from kvstore.model import commands, steps, stream_actions
from kvstore.model.features import STREAM_STEPS_NAME_BOUND
from kvstore.model.primitives import Level
from kvstore.model.results import FULL, STREAM_FULL, OpResult
from kvstore.model.settings import ALL_SETTING_BOUNDS
from kvstore.model.streams import pack_fields
from kvstore.node.writes.refusals import refusal
from kvstore.workers.link import Link
from tests.support.store.machines import apply, new_machine, with_settings

EVENT_ARGUMENTS = (b"", pack_fields([b"f", b"v"]), None, 0)


@pytest.mark.parametrize(
    ("setting", "counted", "first", "second"),
    [
        ("leases_max", "leases", commands.grant(5_000), commands.grant(5_000)),
        (
            "idempotency_keys_max",
            "idempotency keys",
            *(commands.put(b"k", b"v", idempotency_token=key) for key in (b"a", b"b")),
        ),
        (
            "streams_max",
            "streams",
            commands.stream(b"a", stream_actions.Add(*EVENT_ARGUMENTS)),
            commands.stream(b"b", stream_actions.Add(*EVENT_ARGUMENTS)),
        ),
    ],
    ids=["leases", "idempotency keys", "streams"],
)
def test_refusal_names_the_setting(setting, counted, first, second):
    *_, result = apply(with_settings(new_machine(), **{setting: 1}), first, second)
    error = refusal(result, Level.QUORUM, leader=None)
    assert (error.status, error.retry_safe) == (429, True)
    assert error.detail.startswith(f"there are too many {counted}")
    assert (setting in error.detail) == (setting in ALL_SETTING_BOUNDS)


def test_refusal_by_an_older_leader_names_the_limits_that_may_be_reached():
    assert "leases, sessions" in refusal(OpResult(FULL, revision=0, version=0), Level.QUORUM, leader=None).detail


def test_batch_step_result_keeps_the_format_that_older_members_store():
    machine = with_settings(new_machine(STREAM_STEPS_NAME_BOUND - 1), streams_max=1)
    apply(machine, commands.stream(b"a", stream_actions.Add(*EVENT_ARGUMENTS)))

    (result,) = apply(
        machine,
        commands.atomic_batch(
            (), [steps.change_stream(b"b", stream_actions.SetBounds(events=1, size=0, ms=0, discard=0))]
        ),
    )
    assert steps.unpack_results(result.detail) == ((steps.NO_ERROR, (STREAM_FULL, 0, 0, b"")),)


async def test_worker_without_its_main_process_is_unavailable_rather_than_overloaded():
    link = Link(asyncio.get_running_loop())
    link.close("the other process has ended")
    with pytest.raises(NoLeader) as raised:
        await link.call("write", timeout_s=1.0, read=False)
    assert raised.value.outcome == "not_applied"
