"""Where a cluster comes from. These facts are stored with the replicated settings, but operators cannot change them.

Times are milliseconds since 1970. A cluster that began below feature level 9 has neither of the first two.
"""

from collections.abc import Mapping
from typing import Final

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
