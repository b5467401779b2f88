"""A leader looks for a better majority only if replies are late for several checks in a row."""

import asyncio
from unittest.mock import AsyncMock, Mock

from kvstore.node.health.commit_watchdog import CHECK_EVERY_S, LATE_CHECKS_MIN, CommitWatchdog
from tests.support.virtual_time import on_virtual_time


@on_virtual_time
async def test_followers_are_queried_after_consecutive_late_checks():
    engine = Mock(leads=True, full=False, is_sync_overdue=lambda: False, configuration=Mock(voters=["n1", "n2"]))
    engine.name = "n1"
    engine.status.return_value = Mock(last_index=1, commit_index=1)
    writable_from = AsyncMock(return_value=[])
    watchdog = CommitWatchdog(asyncio.get_running_loop(), engine, Mock(), Mock(), writable_from)
    watchdog.on_leadership_changed()
    await asyncio.sleep(CHECK_EVERY_S / 2)

    for late, checks in ((True, LATE_CHECKS_MIN - 1), (False, 1), (True, LATE_CHECKS_MIN)):
        writable_from.assert_not_awaited()
        engine.leadership.contact.has_late_replies.return_value = late
        await asyncio.sleep(checks * CHECK_EVERY_S)
    watchdog.close()

    writable_from.assert_awaited_once()
