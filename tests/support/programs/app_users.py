"""Restricted users for libraries, created with the `kv user admit` commands of the jobs guide."""

import re

from tests.support.commands import ROOT, kv

# These libraries need only databases, which are those of the failover guide if it has them.
_DATABASES = {
    "django": (5, 6),
    "channels": (7,),
    "ioredis": (8,),
    "node-redis": (9,),
    "go-redis": (10,),
    "jedis": (11,),
    "limits": (13,),
    "faststream": (14,),
}


def admit_options(library):
    if library in _DATABASES:
        return [word for number in _DATABASES[library] for word in ("--redis-db", str(number))]
    return re.search(rf"^kv user admit {library} (.*)", (ROOT / "docs/guides/jobs.md").read_text(), re.M)[1].split()


def admit(libraries, folder, env):
    """Create a user with the name of each library, and enable auth. Returns the passwords, also that of root."""
    passwords = {"root": "a-password-for-the-test"}
    for library in libraries:
        out = folder / f"{library}-credentials"
        done = kv("user", "admit", library, *admit_options(library), "--out", str(out), env=env)
        assert done.returncode == 0, done.stderr
        passwords[library] = (out / "password").read_text().strip()

    done = kv("auth", "enable", env=env | {"KV_NEW_PASSWORD": passwords["root"]})
    assert done.returncode == 0, done.stderr
    return passwords
