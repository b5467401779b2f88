"""What the operator's directory records about its hosts, and about changes that are not finished."""

from typing import Final, Literal

import msgspec

from kvcluster.production.installer.manifest import Restore

FORMAT: Final = 1

Upgrade = Literal["none", "running", "held", "rolled_back"]
"""While an upgrade is `running`, the feature level is held until all hosts are healthy; while it is `held`, until the
operator finalizes it. After a rollback, the hosts keep the previous software.
"""


class FormerMember(msgspec.Struct, frozen=True):
    """A member that has left the plan, and may still be installed."""

    name: str
    host: str
    data_id: str


class State(msgspec.Struct, forbid_unknown_fields=True):
    """`installed` has the data ids that were seen on hosts: none of them may be created a second time. `restore` is set
    while the bundles contain a backup. `upgrade` is read from this file only if the directory has no history.
    """

    installed: set[str] = set()
    former_members: list[FormerMember] = []
    restore: Restore | None = None
    upgrade: Upgrade = "none"
    format: int = FORMAT
