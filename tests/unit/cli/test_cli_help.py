"""The output of `kv --help` and of each command's help, from which docs/reference/cli.md is generated."""

import re
import shlex
from functools import cache
from itertools import takewhile
from pathlib import Path

import pytest

from kvcli import main, reference
from kvcli.catalog import COMMANDS
from kvcli.exit_codes import MEANINGS, Exit
from kvcli.help.examples import EXAMPLES
from kvcli.help.pages import COLUMNS, LINES_MAX, Group, own_options
from kvcli.help.shapes import ELSEWHERE, SHAPES, WITHOUT
from kvcli.help.usage_errors import did_you_mean, similar_words
from kvcli.options import Common
from tests.support.cli.command_tree import COMMAND_TREE, kv
from tests.support.cli.golden_output import check_golden
from tests.support.commands import ROOT

GOLDEN = ROOT / "tests" / "golden" / "cli"
# One help page of each kind. The reference of the command line pins the text of all.
LAYOUTS = ("", "cluster", "get", "member add")


@cache
def help_of(path: str) -> str:
    code, output = kv(*path.split(), "--help")
    assert code == Exit.OK
    return output


@pytest.mark.parametrize("path", LAYOUTS)
def test_help_keeps_its_layout(path: str) -> None:
    check_golden(f"help_{(path or 'kv').replace(' ', '_')}", help_of(path))


class TestEveryCommand:
    @pytest.mark.parametrize("path", COMMAND_TREE)
    def test_command_help_fits_a_screen(self, path: str) -> None:
        output = help_of(path)
        lines = output.splitlines()
        assert max(map(len, lines)) <= COLUMNS
        assert len(lines) <= LINES_MAX

    @pytest.mark.parametrize("path", COMMAND_TREE)
    def test_command_help_begins_with_examples(self, path: str) -> None:
        assert 1 <= len(EXAMPLES[path]) <= 3
        lines = help_of(path).splitlines()
        at = lines.index("Examples:")
        assert lines[at + 1].startswith(f"  {EXAMPLES[path][0].command}")
        assert all(line.startswith(("Usage:", " ")) or not line for line in lines[:at])

    @pytest.mark.parametrize(("path", "text"), [(p, each.command) for p, rows in EXAMPLES.items() for each in rows])
    def test_help_examples_are_valid_command_lines(
        self, path: str, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The commands parse each example, and stop before they would run it."""
        monkeypatch.chdir(tmp_path)
        for name in ("data.ndjson", "backup.kvsnap", "conf/a", "old/n1/a", "old/n2/a"):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).touch()

        calls = [words for words in split_commands(text) if words[0] == "kv"]
        assert calls
        invoked_paths = [command_path(words[1:]) for words in calls]
        # A command's example uses that command. A group's example uses a subcommand or a related command.
        assert isinstance(COMMAND_TREE[path], Group) or path in invoked_paths

    @pytest.mark.parametrize(
        "flaw",
        [
            pytest.param(r"x<=\d{10}", id="huge-range"),
            pytest.param(r"--level \S+ \[default", id="level-without-text"),
            pytest.param(r"docs/\S+\.md(?! in the repository)", id="page-that-is-not-installed"),
        ],
    )
    def test_no_help_has_the_flaw(self, flaw: str) -> None:
        assert [path for path in COMMAND_TREE if re.search(flaw, " ".join(help_of(path).split()))] == []

    def test_huge_range_keeps_its_minimum(self) -> None:
        assert "[x>=1]" in help_of("watch")

    def test_every_command_has_a_group_and_a_summary(self) -> None:
        assert set(EXAMPLES) == set(COMMAND_TREE)
        groups = [entry.group for entry in COMMANDS.values()]
        assert sorted(groups, key=groups.index) == groups  # each group is contiguous

    @pytest.mark.parametrize("name", COMMANDS)
    def test_command_list_matches_each_command_summary(self, name: str) -> None:
        """`kv --help` prints a stored table, without importing the commands.

        The table must match the commands' own summaries.
        """
        command = COMMAND_TREE[name]
        assert (command.name, command.short_help) == (name, COMMANDS[name].help)

    @pytest.mark.parametrize("path", [path for path, command in COMMAND_TREE.items() if not isinstance(command, Group)])
    def test_help_documents_json_output_or_explains_its_absence(self, path: str) -> None:
        documented = [name for name in (*SHAPES, *ELSEWHERE) if name == path or name.startswith(f"{path} --")]
        assert bool(documented) != (path in WITHOUT)
        if documented:
            assert any(isinstance(each, Common) and each.name == "output" for each in COMMAND_TREE[path].params)


def split_commands(text: str) -> list[list[str]]:
    """The commands in a shell line, without their redirections."""
    inner = text.replace("$(", " ; ").replace(")", " ").replace('eval "', "eval ").rstrip('" ')
    lexer = shlex.shlex(inner, posix=True, punctuation_chars="|<>;")
    lexer.whitespace_split = True

    commands: list[list[str]] = [[]]
    for word in lexer:
        if word in ("|", ";", "&&"):
            commands.append([])
        else:
            commands[-1].append(word)
    return [list(takewhile(lambda word: word not in ("<", ">"), words)) for words in commands if words]


def command_path(words: list[str]) -> str:
    """The path of the command that `words` invoke. Raises click.UsageError if they cannot be parsed."""
    ctx = main.cli.make_context("kv", list(words))
    path: list[str] = []
    while isinstance(ctx.command, Group):
        rest = [*ctx._protected_args, *ctx.args]
        if not rest and ctx.command.invoke_without_command:
            break
        name, command, rest = ctx.command.resolve_command(ctx, rest)
        assert command is not None
        path.append(str(name))
        ctx = command.make_context(name, rest, parent=ctx)
    return " ".join(path)


class TestTopics:
    @pytest.mark.parametrize("topic", ["options", "exit-codes", "levels", "output"])
    def test_help_topic_is_printed(self, topic: str) -> None:
        code, output = kv("help", topic)
        assert code == Exit.OK
        assert max(map(len, output.splitlines())) <= COLUMNS
        check_golden(f"help_topic_{topic}", output)

    def test_settings_topic_lists_every_setting(self) -> None:
        from kvstore.config import SETTINGS

        code, output = kv("help", "settings")
        assert code == Exit.OK

        text = " ".join(output.split())
        for setting in SETTINGS:
            assert f"{setting.flag}" in text
            assert " ".join(setting.help.split()) in text

    def test_every_exit_code_has_its_meaning(self) -> None:
        assert list(MEANINGS) == list(Exit)

    def test_kv_help_command_equals_the_help_flag(self) -> None:
        assert kv("help", "lease", "grant") == kv("lease", "grant", "--help")
        assert kv("help") == kv("--help")

    def test_typo_suggests_command(self, capsys: pytest.CaptureFixture[str]) -> None:
        assert kv("help", "pt")[0] == Exit.USAGE
        assert "Did you mean 'put'" in capsys.readouterr().err


class TestTypos:
    @pytest.mark.parametrize(
        ("arguments", "suggestion"),
        [
            pytest.param(["staus"], "'status'", id="command"),
            pytest.param(["lease", "gant", "5"], "'grant'", id="subcommand"),
            pytest.param(["get", "k", "--levl", "one"], "'--level'", id="option"),
            pytest.param(["get", "k", "--level", "quorom"], "'quorum'", id="level"),
            pytest.param(["get", "k", "-o", "jsn"], "'json'", id="output"),
            pytest.param(["role", "grant", "r", "raed", "--prefix", "a"], "'read'", id="verb"),
            pytest.param(["completion", "bsh"], "'bash'", id="shell"),
        ],
    )
    def test_error_suggests_the_intended_name(
        self, arguments: list[str], suggestion: str, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert main.run(arguments) == Exit.USAGE
        stderr = capsys.readouterr().err
        assert f"Did you mean {suggestion}" in stderr

    def test_typo_in_the_config_file_suggests_the_setting(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        (tmp_path / "kv.toml").write_text("[client]\nendpoint = 'x'\n")
        monkeypatch.setenv("KV_CONFIG", str(tmp_path / "kv.toml"))
        assert main.run(["get", "k"]) == Exit.USAGE
        assert "Did you mean 'endpoints'?" in capsys.readouterr().err

    def test_dissimilar_names_are_not_suggested(self) -> None:
        assert similar_words("xyzzy", COMMANDS) == []
        assert did_you_mean("xyzzy", COMMANDS) == ""
        assert similar_words("mem", COMMANDS) == ["member"]
        assert similar_words("GET", COMMANDS) == ["get"]


def test_reference_page_matches_the_commands() -> None:
    assert (ROOT / "docs/reference/cli.md").read_text(encoding="utf-8") == reference.page(), "run `make generate`"


def test_reference_page_describes_every_option_or_links_to_its_description() -> None:
    sections = {part.partition("\n")[0]: part for part in reference.page().split("#### kv ")[1:]}
    for path, command, ctx in reference.walk():
        if path in ("", "serve"):
            continue
        links = re.findall(r"(?m)^As for \[kv (.*)\]\(.*\): (.*)", sections[path])
        for written, text in own_options(command, ctx):
            if written.startswith("-h"):
                continue
            name = re.search(r"--[\w-]+", written)[0]
            source = next((other for other, names in links if f"`{name}`" in names), path)
            assert f"| `{written}` | {text} |".replace("\\", "") in sections[source].replace("\\", ""), (path, name)


def test_every_golden_help_file_is_compared() -> None:
    expected = {f"help_{(path or 'kv').replace(' ', '_')}.txt" for path in LAYOUTS}
    topics = {f"help_topic_{topic}.txt" for topic in ("options", "exit-codes", "levels", "output")}
    assert {path.name for path in GOLDEN.glob("help_*.txt")} == expected | topics


def test_help_has_no_colour_and_no_control_characters() -> None:
    for path in COMMAND_TREE:
        output = help_of(path)
        assert all(character.isprintable() or character == "\n" for character in output)
