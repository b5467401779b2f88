"""The git operations that builds need: cloning, reading the current revision, and listing the files that are not
ignored.
"""

from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

from kvfleet.build import installers
from kvfleet.build.installers import CannotInstall
from kvstore.util.file_status import exists, is_dir


async def git(folder: Path, *arguments: str) -> str:
    """The output of git, run in `folder`. Raises CannotInstall."""
    try:
        return await installers.run(["git", *arguments], folder)
    except FileNotFoundError:
        raise CannotInstall("git is not installed") from None


async def work_tree_root(folder: Path) -> Path | None:
    """The root of the work tree that contains `folder`; None outside a repository. Raises CannotInstall."""
    try:
        return Path((await git(folder, "rev-parse", "--show-toplevel")).removesuffix("\n"))
    except CannotInstall:
        if exists(folder / ".git"):  # without git, ignored files would be shipped, and they may be secret
            raise
        return None


async def unignored_files(folder: Path) -> list[str]:
    """The paths in a work tree that git does not ignore, relative to `folder`. A submodule is listed as a single path,
    without its files.
    """
    return await _list_files(folder, "--cached", "--others")


async def tracked_files(folder: Path) -> list[str]:
    """Those of the `unignored_files` that have been added."""
    return await _list_files(folder, "--cached")


async def _list_files(folder: Path, *kinds: str) -> list[str]:
    listed = await git(folder, "ls-files", "-z", *kinds, "--exclude-standard")
    return [name.rstrip("/") for name in listed.split("\0") if name]


async def revision(folder: Path) -> str:
    """The short hash of HEAD, with "+dirty" if the work tree has changes; "" outside a repository."""
    try:
        commit = (await git(folder, "rev-parse", "--short", "HEAD")).strip()
        return commit + ("+dirty" if await git(folder, "status", "--porcelain", ".") else "")
    except CannotInstall:
        return ""


class Repository(NamedTuple):
    """The parts of git+URL@REFERENCE#subdirectory=PATH, in pip's syntax."""

    url: str
    reference: str
    subdirectory: str

    @classmethod
    def parse(cls, source: str) -> Repository:
        parts = urlsplit(source.partition("git+")[2].strip())
        path, _, reference = parts.path.partition("@")
        subdirectory = parse_qs(parts.fragment).get("subdirectory", [""])[0]
        return cls(f"{parts.scheme}://{parts.netloc}{path}", reference, subdirectory)

    async def clone(self, scratch: Path) -> Path:
        """Clone into `scratch`, and return the project's folder in the clone. Raises CannotInstall."""
        if self.reference.startswith("-"):
            raise CannotInstall(f"{self.reference!r} is not a branch, tag or commit")

        folder = Path(mkdtemp(dir=scratch))
        await git(folder, "clone", "--quiet", "--", self.url, ".")
        if self.reference:
            await git(folder, "checkout", "--quiet", self.reference, "--")
        if exists(folder / ".gitmodules"):
            await git(folder, "submodule", "update", "--quiet", "--init", "--recursive")

        if not is_dir(folder / self.subdirectory):
            raise CannotInstall(f"the repository has no folder {self.subdirectory!r}")
        return folder / self.subdirectory
