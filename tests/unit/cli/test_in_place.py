"""Output targets of `kv export` and `kv snapshot save`: files, links, devices and open descriptors."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvcli.transfer.output_files import in_place
from tests.support.commands import environment


def write(file: Path | str, data: bytes = b"new") -> None:
    with in_place(str(file)) as target:
        target.file.write(data)


def test_symlink_is_kept_and_its_target_is_written(tmp_path: Path) -> None:
    (tmp_path / "big").mkdir()
    for name in ("there", "not there yet"):
        (tmp_path / name).symlink_to(tmp_path / "big" / name)
    (tmp_path / "big" / "there").write_bytes(b"old")

    for name in ("there", "not there yet"):
        write(tmp_path / name)
        assert (tmp_path / name).is_symlink()
        assert (tmp_path / "big" / name).read_bytes() == b"new"
    assert len(list((tmp_path / "big").iterdir())) == 2


def test_a_link_to_itself_is_refused(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(OSError, match="symbolic links"):
        write(tmp_path / "loop")
    assert (tmp_path / "loop").is_symlink()


def test_a_file_is_private_even_if_it_replaces_a_shared_one(tmp_path: Path) -> None:
    file = tmp_path / "secrets"
    file.write_bytes(b"old")
    file.chmod(0o640)
    write(file)
    assert file.stat().st_mode & 0o777 == 0o600


def test_failed_write_leaves_only_the_old_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"old")
    with pytest.raises(TypeError):
        write(tmp_path / "file", "no bytes")  # type: ignore[arg-type]
    assert [(file.name, file.read_bytes()) for file in tmp_path.iterdir()] == [("file", b"old")]


@pytest.mark.parametrize("name", ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1", "link"])
def test_standard_output_is_appended_to(name: str, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/dev/stdout")
    code = "import sys; from kvcli.transfer.output_files import in_place\n"
    code += "with in_place(sys.argv[1]) as t: t.file.write(b'new')"
    (tmp_path / "log").write_bytes(b"old\n")

    with (tmp_path / "log").open("ab") as log:
        subprocess.run([sys.executable, "-c", code, name], env=environment(), cwd=tmp_path, stdout=log, check=True)
    assert (tmp_path / "log").read_bytes() == b"old\nnew"
    assert (tmp_path / "link").is_symlink()


def test_pipes_are_written_incrementally(tmp_path: Path) -> None:
    read, sink = os.pipe()
    write(f"/dev/fd/{sink}")
    os.close(sink)
    with open(read, "rb") as source:
        assert source.read() == b"new"

    write("/dev/null")
    assert not os.path.isfile("/dev/null")
