"""The limit of open files: every connection is one, and the usual soft limit of 1,024 is less than a node serves."""

import resource


def raise_limit(wanted: int) -> int:
    """Raises the soft limit of this process to `wanted`, as far as the hard limit allows. Returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    possible = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    while soft != resource.RLIM_INFINITY and soft < possible:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (possible, hard))
            soft = possible
        except ValueError:  # macOS reports no hard limit, but refuses more than kern.maxfilesperproc
            possible = possible * 3 // 4
    return wanted if soft == resource.RLIM_INFINITY else soft
