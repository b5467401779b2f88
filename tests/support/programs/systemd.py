"""Boots Debian's systemd as PID 1 of a container: new namespaces, and an in-memory overlay of this machine's root.

None of this machine's units are started, and the container dies with the process that created it.
"""

import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

from kvfleet.process.shim import children
from tests.support.commands import without_settings

PATIENCE_S = 60.0

SYSTEMD: Final = "/lib/systemd/systemd"
_NAMESPACES: Final = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup")
# `$1` is a work directory. /proc/sys is read-only, because the kernel's settings are shared with this machine.
_BOOT_SCRIPT: Final = """
set -e
mount -t tmpfs tmpfs "$1"
mkdir "$1/upper" "$1/work" "$1/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$1/root"
cd "$1/root"
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=0666,mode=620 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ln -s /proc/self/fd/0 dev/stdin
mount -t tmpfs tmpfs dev/shm
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=1777 tmpfs tmp
rm -rf etc/systemd/system lib/systemd/system/*.wants
mkdir -p etc/systemd/system old
ln -s /lib/systemd/system/multi-user.target etc/systemd/system/default.target
ip link set lo up
pivot_root . old
umount -l /old
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin "$2" --system --log-target=console
"""


def skip_reason() -> str:
    """The reason why such a machine cannot be created here, or "" if it can be tried."""
    if not Path(SYSTEMD).exists() or os.geteuid() != 0:
        return "needs root and systemd"
    if absent := [tool for tool in ("unshare", "nsenter", "setpriv", "ip") if shutil.which(tool) is None]:
        return f"needs {', '.join(absent)}"
    return "" if _cgroups() else "needs cgroups of version 2"


def _cgroups() -> Path | None:
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    return next((Path(at) for _, at, kind, *_ in mounts if kind == "cgroup2"), None)


class Machine:
    """A container that runs between `boot` and `destroy`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        cgroups = _cgroups()
        assert cgroups is not None
        self._cgroup = cgroups / f"kv-test-{os.getpid()}-{directory.name}"
        self.pid = 0

    def boot(self) -> str:
        """Boot the machine. Returns the reason for a failure, or "" once it is up."""
        self._cgroup.mkdir()
        (self._directory / "root").mkdir()
        join_cgroup = 'echo $$ > "$0/cgroup.procs"; exec "$@"'
        command = ["sh", "-c", join_cgroup, str(self._cgroup), "setpriv", "--pdeathsig=KILL", "unshare", *_NAMESPACES]
        command += ["--kill-child", "sh", "-c", _BOOT_SCRIPT, "boot", str(self._directory / "root"), SYSTEMD]
        with (self._directory / "boot.log").open("wb") as log:
            self._init_process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline and self._init_process.poll() is None:
            self.pid = next(iter(children(self._init_process.pid)), 0)
            if self.pid and self.run("systemctl is-system-running", code=None).strip() in ("running", "degraded"):
                return ""
            time.sleep(0.2)
        return (self._directory / "boot.log").read_text(errors="replace")[-500:] or "systemd does not come up"

    def destroy(self) -> None:
        """Remove the machine completely. Idempotent."""
        self._init_process.kill()
        self._init_process.wait()

        groups = [path.parent for path in self._cgroup.rglob("cgroup.procs")]
        deadline = time.monotonic() + PATIENCE_S
        for group in sorted(groups, key=lambda path: len(path.parts), reverse=True):
            while True:
                try:
                    group.rmdir()
                    break
                except OSError:  # its last process is just ending
                    assert time.monotonic() < deadline
                    time.sleep(0.05)

    def run(self, script: str, *, stdin: str = "", code: int | None = 0, timeout_s: float = PATIENCE_S) -> str:
        """Run a script on the machine, without the caller's `kv` settings, and return its output."""
        command = ["nsenter", f"--target={self.pid}", *_NAMESPACES, "sh", "-ec", script]
        env = without_settings(os.environ)
        done = subprocess.run(command, input=stdin, env=env, capture_output=True, text=True, timeout=timeout_s)
        assert code in (None, done.returncode), (script, done.returncode, done.stdout, done.stderr)
        return done.stdout
