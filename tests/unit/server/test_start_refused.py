"""The error when a node cannot start names the directory and a remedy."""

import errno
import os

import pytest

from kvstore.config.settings import SETTINGS
from kvstore.errors import StorageFull
from kvstore.model.features import FLOOR
from kvstore.server import _explained


@pytest.mark.parametrize(
    "error",
    [OSError(errno.ENOSPC, "No space left on device"), OSError(errno.EDQUOT, "Quota exceeded"), StorageFull("no room")],
    ids=["no space", "quota", "storage full"],
)
def test_startup_error_names_a_full_disk(error: OSError | StorageFull) -> None:
    message = _explained(error, "/var/lib/kv")
    assert "df -h /var/lib/kv" in message
    assert "start the node again" in message


def test_files_of_another_user_suggest_chown() -> None:
    message = _explained(PermissionError(errno.EACCES, "Permission denied", "/var/lib/my kv/lock"), "/var/lib/my kv")
    assert f"chown -R {os.geteuid()}:{os.getegid()} '/var/lib/my kv'" in message


def test_other_errors_are_reported_unchanged() -> None:
    address_in_use = OSError(errno.EADDRINUSE, "address already in use")
    elsewhere = PermissionError(errno.EACCES, "Permission denied", "/etc/kv/key.pem")
    for error in (address_in_use, elsewhere):
        assert _explained(error, "/var/lib/kv") == str(error)


def test_help_of_the_hold_names_the_lowest_level_at_which_a_node_starts():
    (hold,) = (setting for setting in SETTINGS if setting.name == "feature_level_max")
    assert f"At least {FLOOR}," in hold.help
