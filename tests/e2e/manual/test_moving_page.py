"""docs/guides/moving.md is true: its commands run from top to bottom, in one shell, on a real node."""

from pathlib import Path

from tests.support.pages import blocks, run_commands


def test_the_commands_of_the_page_run_from_top_to_bottom(tmp_path: Path) -> None:
    texts = [block.text for block in blocks("docs/guides/moving.md") if block.reason is None]
    _, etcd, consul, redis = run_commands(texts, tmp_path)
    assert etcd.endswith("db1.internal")
    assert consul.endswith("site/color\tgreen\nsite/motd\thello\n")
    assert redis.endswith("resize\nmail\n")
