"""Where a cluster comes from. These facts are stored with the replicated settings, but operators cannot change them.

Times are milliseconds since 1970. A cluster that began below feature level 9 has neither of the first two.
"""

from collections.abc import Mapping
from typing import Final

from kvstore.model.features import FEATURE_LEVEL, LINEAGE

FOUNDED_MS: Final = "founded_ms"
"""When a cluster that began empty committed its first entry."""
RESTORED_MS: Final = "restored_ms"
"""When a restored or recovered cluster committed its first entry."""
BACKUP_REVISION: Final = "backup_revision"
"""The revision of the data from which it was restored or recovered."""


def began_ms(settings: Mapping[str, int]) -> int:
    """When the cluster was founded or restored; 0 if that is not known."""
    return settings.get(RESTORED_MS) or settings.get(FOUNDED_MS, 0)


def is_restore_pending(settings: Mapping[str, int]) -> bool:
    """Whether the cluster was restored, and has not committed RESTORED_MS yet."""
    return BACKUP_REVISION in settings and RESTORED_MS not in settings


def founding(settings: Mapping[str, int], revision: int) -> int | None:
    """The number that identifies the founding of this state's cluster, or None if it is not determined yet.

    The cluster id is derived from settings, so it is the same if a cluster is founded or restored twice. Yet the two
    logs are unrelated, and their positions must never be compared. The number is `began_ms`, which never changes.
    """
    is_new = not revision and settings.get(FEATURE_LEVEL, 1) < LINEAGE
    return None if is_new or is_restore_pending(settings) else began_ms(settings)


def is_other_founding(own: int | None, reported: int | None) -> bool:
    """Whether a peer that has `reported` this `began_ms` certainly belongs to another `founding` than `own`."""
    if own is None or not reported:  # a peer also reports 0 until it has applied its first entry
        return False
    return reported != own
