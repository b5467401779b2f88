"""The in-memory disk, under the name by which tests import it."""

from kvstore.testing.disk import KEPT, LOST, SECTOR_BYTES, Fate, PowerLoss
from kvstore.testing.disk import SimDisk as CrashDisk
from kvstore.testing.disk import SimFile as CrashFile

__all__ = ["KEPT", "LOST", "SECTOR_BYTES", "CrashDisk", "CrashFile", "Fate", "PowerLoss"]
