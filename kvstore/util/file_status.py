"""Whether a path exists, is a file, or is a directory. All three follow links, and raise OSError if they cannot tell.

The methods of `Path` return False for every error. A file without permission, or on a failing disk, would then count
as absent, and be skipped or created anew.
"""

import errno
import os
import stat
from typing import Final

_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def _mode(path: str | os.PathLike[str]) -> int:
    """0 if there is nothing at `path`."""
    try:
        return os.stat(path).st_mode
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
    except ValueError:  # no file can have that name
        pass
    return 0


def exists(path: str | os.PathLike[str]) -> bool:
    """Like `Path.exists`."""
    return _mode(path) != 0


def is_file(path: str | os.PathLike[str]) -> bool:
    """Like `Path.is_file`."""
    return stat.S_ISREG(_mode(path))


def is_dir(path: str | os.PathLike[str]) -> bool:
    """Like `Path.is_dir`."""
    return stat.S_ISDIR(_mode(path))
