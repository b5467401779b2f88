"""Notices a copy of a journal that may have been cut short.

The end marker, the file `last-*`, reveals a missing last segment (`storage.segments`). But it sorts after the segments,
so a copy that was interrupted lacks both, and would look like a complete, shorter log.
"""

import json
import math
from contextlib import suppress

from kvstore import limits
from kvstore.errors import CorruptData
from kvstore.node.base.directory import IDENTITY_BYTES_MAX, read_identity
from kvstore.storage import journal_format as form
from kvstore.storage.disk import Disk, read_file
from kvstore.storage.read_errors import suppress_read_error
from kvstore.storage.salvage import SalvagedLog
from kvstore.storage.segments import SegmentFiles


def writes_end_markers(disk: Disk, identity_path: str) -> bool:
    """Whether the release that last ran on a directory writes end markers; in doubt it does.

    They came in the same release as the checksum of the identity file, which every start writes again.
    """
    with suppress(FileNotFoundError, CorruptData), suppress_read_error(identity_path):
        read_identity(disk, identity_path)  # a damaged file may have lost its checksum
        return "checksum" in json.loads(read_file(disk, identity_path, IDENTITY_BYTES_MAX))
    return True


def check_end_marker(disk: Disk, directory: str, log: SalvagedLog) -> None:
    """If segments may be missing at the end of `log`, which was read from `directory`, records that as its damage."""
    if log.may_lack_last_segment and not _crashed_at_new_segment(disk, directory):
        log.unreadable_tail_max = math.inf
        log.damage.append(
            f"{directory}: the last segment may be missing, because the file last-* is missing or outdated. "
            "If this is a copy, copy it again"
        )


def _crashed_at_new_segment(disk: Disk, directory: str) -> bool:
    """Whether the marker is outdated only because of a crash: it is renamed before a new segment gets any record."""
    files = SegmentFiles(disk, directory, limits.SEGMENT_BYTES)
    with suppress(CorruptData), suppress_read_error(directory):
        marker = files.end_marker()
        last_sequence = max(files.sequences())
        if marker is None or marker.sequence != last_sequence - 1:
            return False

        path = files.path(last_sequence)
        data = read_file(disk, path, limits.SEGMENT_BYTES_MAX)
        _, records_start = form.decode_header(data, path, checks_padding=False)
        return not form.record_at(data, records_start).is_intact
    return False
