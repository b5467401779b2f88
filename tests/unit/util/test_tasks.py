"""The exception of a task reaches either the log or the caller that awaits it."""

import asyncio

import pytest

from kvstore.util.tasks import Tasks, on_essential_failure, shielded


async def fail():
    raise RuntimeError("planted bug")


@pytest.fixture
async def stops():
    errors = []
    on_essential_failure(asyncio.get_running_loop(), errors.append)
    return errors


@pytest.mark.parametrize("essential", [False, True])
async def test_failure_is_logged_and_only_an_essential_one_stops_the_process(essential, stops, caplog):
    tasks = Tasks("expiry", essential=essential)
    task = tasks.start(fail())
    await tasks.wait()

    assert caplog.messages == ["task fail (expiry) failed"]
    assert "planted bug" in caplog.text
    assert stops == ([task.exception()] if essential else [])
    assert len(tasks) == 0


async def test_failure_of_an_awaited_task_goes_only_to_its_caller(stops, caplog):
    tasks = Tasks("expiry", essential=True)
    with pytest.raises(RuntimeError, match="planted bug"):
        await tasks.start(fail(), awaited=True)
    assert (caplog.messages, stops, len(tasks)) == ([], [], 0)


async def test_cancellation_at_the_end_of_a_block_is_no_failure(stops, caplog):
    with Tasks("expiry", essential=True) as tasks:
        task = tasks.start(asyncio.Event().wait())
    await tasks.wait()
    assert task.cancelled()
    assert (caplog.messages, stops) == ([], [])


async def test_stop_waits_for_the_cleanup_and_reports_its_failure(caplog):
    started = asyncio.Event()

    async def fail_in_cleanup():
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            await fail()

    tasks = Tasks("expiry")
    tasks.start(fail_in_cleanup())
    await started.wait()
    await tasks.stop()
    assert "planted bug" in caplog.text


async def test_start_unless_running_starts_again_in_the_turn_in_which_the_task_ends():
    tasks = Tasks("expiry")
    runs = []

    async def work():
        runs.append(len(runs))

    assert tasks.start_unless_running(work)
    assert not tasks.start_unless_running(work)

    await asyncio.sleep(0)
    assert (runs, len(tasks)) == ([0], 1)

    assert tasks.start_unless_running(work)
    await tasks.wait()
    assert runs == [0, 1]


async def test_async_block_ends_after_its_tasks():
    async with Tasks("expiry") as tasks:
        task = tasks.start(asyncio.Event().wait())
    assert task.cancelled()


async def test_shielded_future_outlives_a_cancelled_caller_and_fails_silently():
    loop = asyncio.get_running_loop()
    reported = []
    loop.set_exception_handler(lambda _, context: reported.append(context))
    future = loop.create_future()
    cancelled, staying = (asyncio.create_task(shielded(future)) for _ in range(2))
    await asyncio.sleep(0)

    cancelled.cancel()
    await asyncio.wait([cancelled])
    future.set_exception(KeyError("expected"))

    with pytest.raises(KeyError, match="expected"):
        await staying
    assert cancelled.cancelled()
    assert reported == []


async def test_exception_of_an_abandoned_shielded_future_counts_as_retrieved():
    loop = asyncio.get_running_loop()
    reported = []
    loop.set_exception_handler(lambda _, context: reported.append(context))
    future = loop.create_future()
    caller = asyncio.create_task(shielded(future))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])

    future.set_exception(KeyError("expected"))
    await asyncio.sleep(0)
    future.__del__()  # it reports an exception that was never retrieved
    assert reported == []
