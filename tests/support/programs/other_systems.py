"""Makes Python on Linux look like Python on macOS or Windows, as far as a program can see without the other kernel.

A test copies this file to `sitecustomize.py` and appends a call, so that child processes are affected, too.
"""

# These choose their implementation when they are imported.
import asyncio  # noqa: F401
import ctypes.util  # noqa: F401
import errno
import fcntl
import multiprocessing.connection  # noqa: F401
import os
import resource
import select
import signal
import socket
import sys
import sysconfig
import time
import urllib.request  # noqa: F401
import uuid  # noqa: F401
from fnmatch import fnmatch

LINUX_ONLY = {
    os: "fdatasync posix_fa* pidfd_open memfd_create eventfd* sched_?etaffinity pipe2 splice waitid *xattr O_PATH "
    "O_DIRECT ?etres?id copy_file_range getrandom",
    fcntl: "F_?ETPIPE_SZ",
    resource: "prlimit RUSAGE_THREAD",
    select: "POLLRDHUP epoll",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGRT*",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_CORK TCP_QUICKACK SO_PEERCRED SOCK_NONBLOCK SOCK_CLOEXEC "
    "SOCK_SEQPACKET MSG_MORE",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
POSIX_ONLY = {
    os: "fork register_at_fork get*uid get*gid killpg sysconf uname fchmod *chown pread pwrite statvfs O_CLOEXEC "
    "O_DIRECTORY O_NOFOLLOW O_NONBLOCK",
    select: "poll",
    signal: "SIGHUP SIGKILL SIGALRM SIGCHLD SIGQUIT setitimer pthread_*",
    socket: "MSG_DONTWAIT",  # AF_UNIX stays for asyncio
    time: "CLOCK_* clock_* tzset",
}
F_FULLFSYNC = 51


def macos():
    _remove(LINUX_ONLY)
    _hide_proc()
    control = fcntl.fcntl
    set_limit = resource.setrlimit

    def setrlimit(kind, limits):
        if kind == resource.RLIMIT_NOFILE and limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        set_limit(kind, limits)

    set_limit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    resource.setrlimit = setrlimit
    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = lambda fd, command, *rest: os.fsync(fd) if command == F_FULLFSYNC else control(fd, command, *rest)
    sysconfig.get_config_vars()  # their file is named after the platform
    sys.platform = "darwin"


def windows():
    """`sys.platform` stays, because the standard library would look for modules that only Windows has."""
    _remove(LINUX_ONLY)
    _remove(POSIX_ONLY)
    _hide_proc()
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios", "uvloop"]))


def _remove(names):
    os.process_cpu_count = os.cpu_count  # as `os` sets it where `sched_getaffinity` is missing
    for module, patterns in names.items():
        for name in dir(module):
            if any(fnmatch(name, pattern) for pattern in patterns.split()):
                delattr(module, name)


def _hide_proc():
    def visible(path):
        if isinstance(path, (str, os.PathLike)) and f"{path}/".startswith(("/proc/", "/sys/")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return path

    def audit(event, arguments):
        if event in ("open", "os.listdir", "os.scandir"):
            visible(arguments[0])
        elif event in ("socket.bind", "socket.connect"):
            visible(arguments[1])

    sys.addaudithook(audit)
    stat = os.stat
    os.stat = lambda path, **options: stat(visible(path), **options)
