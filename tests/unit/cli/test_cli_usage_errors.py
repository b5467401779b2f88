"""Usage error messages: invalid numbers, and how to get help in a shell."""

import re

import click
import pytest

from kvcli import main, reference
from kvcli.connection.client_pool import pooled_clients
from kvcli.exit_codes import Exit
from kvcli.help.usage_errors import CALLED_ELSEWHERE, OPTIONS_ELSEWHERE, reworded

Captured = pytest.CaptureFixture[str]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("cluster up --nodes three", "'three' is not a whole number from 1 to 15"),
        ("cluster up --nodes 16", "'16' is not a whole number from 1 to 15"),
        ("cluster up --nodes 1.5", "'1.5' is not a whole number from 1 to 15"),
        ("put k v --if-revision abc", "'abc' is not a whole number of at least 0"),
        ("put k v --lease 0", "'0' is not a whole number of at least 1"),
        ("cluster up --wait 11m", "'660' is not a number from 0 to 600"),
        ("lease grant 0.01", "'0.01' is not a number from 1 to 31,622,400"),
    ],
)
def test_invalid_number_error_lists_the_valid_values(arguments: str, message: str, capsys: Captured) -> None:
    assert main.run(arguments.split()) == Exit.USAGE
    assert capsys.readouterr().err.splitlines()[-1].endswith(f": {message}")


@pytest.mark.parametrize(
    ("kind", "given", "message"),
    [
        (click.INT, "x", "'x' is not a whole number"),
        (click.FLOAT, "x", "'x' is not a number"),
        (click.IntRange(max=9), "10", "'10' is not a whole number of at most 9"),
        (click.FloatRange(0, 1, min_open=True), "0", "'0' is not a number above 0 and of at most 1"),
        (click.FloatRange(0.5, max_open=True, max=1), "1", "'1' is not a number of at least 0.5 and below 1"),
    ],
    ids=["integer", "float", "maximum", "open minimum", "open maximum"],
)
def test_bounds_are_described_in_words(kind: click.ParamType, given: str, message: str) -> None:
    option = click.Option(["--n"], type=kind)
    with pytest.raises(click.BadParameter) as raised:
        kind.convert(given, option, None)

    error = reworded(raised.value)
    assert error.message == message
    assert "--n" in error.format_message()


def test_usage_errors_raised_by_commands_are_unchanged() -> None:
    error = click.BadParameter("5 is no prime", param=click.Option(["--n"], type=int))
    assert reworded(error) is error


@pytest.mark.parametrize(
    ("line", "typed"),
    [("nonsense", "help"), ("put", "help put"), ("cluster upp", "help cluster"), ("get k --limt 1", "help get")],
)
def test_shell_errors_name_help_in_shell_syntax(line: str, typed: str, capsys: Captured) -> None:
    with pooled_clients():
        assert main.run(line.split()) == Exit.USAGE
    stderr = capsys.readouterr().err
    assert f"Try '{typed}' for help." in stderr
    assert "Try 'kv" not in stderr

    assert main.run(line.split()) == Exit.USAGE
    assert "Try 'kv" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("put a 1 --all", "'--level all'"),
        ("put a 4 -l all", "'--level'"),
        ("put a 1 --one", "'--level one'"),
        ("get a --stale", "'--level one'"),
        ("txn --all", "'--level all'"),
    ],
)
def test_guessed_option_for_a_level_gets_the_real_one(line: str, suggestion: str, capsys: Captured) -> None:
    assert main.run(line.split()) == Exit.USAGE
    assert capsys.readouterr().err.endswith(f"Did you mean {suggestion}?\n")


def test_level_that_the_command_lacks_is_not_suggested(capsys: Captured) -> None:
    assert main.run(["txn", "--stale"]) == Exit.USAGE
    assert "--level" not in capsys.readouterr().err


PRIVATE_KEY = "-----BEGIN PRIVATE KEY-----\nMIGHunter2\n-----END PRIVATE KEY-----"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        pytest.param(["put", "k", PRIVATE_KEY], "kv put KEY - < FILE", id="private key as value"),
        pytest.param(["put", "k", "--hunter"], "kv put KEY - < FILE", id="value like an option"),
        pytest.param(["put", "k", "-ohunter2"], "kv put KEY - < FILE", id="value like a short option"),
        pytest.param(
            ["put", "k", "my", "hunter2"],
            "One argument too many: kv put takes KEY VALUE. Quote a value",
            id="unquoted value",
        ),
        pytest.param(["put", "k"], "read it from standard input: kv put KEY - < FILE", id="no value"),
        pytest.param(
            ["put", "k", "v", "--lease", PRIVATE_KEY], "'…' is not a whole number of at least 1", id="as lease"
        ),
        pytest.param(
            ["put", "k", "v", f"--lease={PRIVATE_KEY}"],
            "'…' is not a whole number of at least 1",
            id="as lease after equals sign",
        ),
        pytest.param(["put", "k", "v", "--level", PRIVATE_KEY], "'…' is not one of", id="as level"),
        pytest.param(["elect", "n", PRIVATE_KEY], "kv elect NAME -- CMD ARGUMENT...", id="private key in an election"),
        pytest.param(["elect", "n", "v", "hunter2"], "kv elect NAME -- CMD ARGUMENT...", id="election without dashes"),
        pytest.param(["user", "add", "ann", "--hunter"], "Unknown option", id="password like an option"),
        pytest.param(["user", "add", "ann", "hunter2"], "--new-password-file FILE", id="password as argument"),
        pytest.param(
            ["user", "add", "ann", "--new-password-file", "hunter2"],
            "it takes the name of a file",
            id="new password as file",
        ),
        pytest.param(
            ["get", "k", "--user", "ann", "--password-file", "hunter2"],
            "it takes the name of a file",
            id="password as file",
        ),
        pytest.param(
            ["get", "k", "--endpoints", "http://ann:hunter2@host:1"],
            "without a user and a password",
            id="password in an endpoint",
        ),
        pytest.param(
            ["import", f'{{"key": "k", "value": "{PRIVATE_KEY}"}}'], "File '…' does not exist", id="data as file name"
        ),
        pytest.param([PRIVATE_KEY], "Unknown option", id="private key as command"),
        pytest.param(["hunter2 --rest"], "No such command.", id="password as command"),
    ],
)
def test_error_messages_never_reveal_a_value(arguments: list[str], message: str, capsys: Captured) -> None:
    assert main.run(arguments) == Exit.USAGE
    stderr = capsys.readouterr().err
    assert message in stderr
    assert "hunter" not in stderr.lower()


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("set a b", "Did you mean 'put'?"),
        ("ls", "Did you mean 'get --prefix'?"),
        ("list app/", "Did you mean 'get --prefix'?"),
        ("rm k", "Did you mean 'delete'?"),
        ("del k", "Did you mean 'delete'?"),
        ("member ls", "Did you mean 'list'?"),
        ("member rm n3", "Did you mean 'remove'?"),
        ("user create ann", "Did you mean 'add'?"),
        ("lock n echo hi", "kv lock NAME -- CMD ARGUMENT..."),
        ("lock n ls -l", "kv lock NAME -- CMD ARGUMENT..."),
        ("get -x", "kv get -- KEY"),
        ("put k -x", "needs -- before it: kv put -- KEY VALUE; or"),
        ("settings set name -x", "needs -- before it: kv settings set -- NAME VALUE"),
        ("settings set db1_bytes_max 2GB", "Did you mean 2GiB?"),
        ("settings set leases_max 2KiB", "not a valid integer"),
        ("import .", "kv import --tree DIR"),
        ("help rm", "Did you mean 'delete'?"),
        ("settings get x", "Did you mean 'list'?"),
        ("get k --json", "No such option '--json'. Did you mean '-o json'?"),
        ("user add ann --password x", "Did you mean '--new-password-file'?"),
        ("get k --password x", "Did you mean '--password-file'?"),
        ("get --all", "Did you mean \"--prefix ''\"?"),
        ("delete -r app/", "Did you mean '--prefix'?"),
        ("put k v --if-not-exists", "No such option '--if-not-exists'. Did you mean '--if-absent'?"),
        ("get k -w json", "Did you mean '-o'?"),
        ("status -w", "Did you mean '--watch'?"),
        ("get k | wc", "One command per line: pipes"),
        ("-V", "Did you mean '--version'?"),
        ("get --prefix", "All keys: kv get --prefix ''"),
        ("get --keys-only=app/", "does not take a value. Write kv get --keys-only KEY"),
        ("txn change.txt", "kv txn < FILE"),
        ("role grant r read app/", "Give one of --only, --prefix"),
        ("get a --dir d", 'eval "$(kv cluster env --dir DIR)"'),
        ("put a 1 --dir d", 'eval "$(kv cluster env --dir DIR)"'),
        ("get a --node n1", "give its URL with --endpoints"),
        ("cluster up --node 3", "Did you mean '--nodes'?"),
        ("serve --dir d", "Did you mean '--data-dir'?"),
        ("status --dir d", "Did you mean 'kv cluster status --dir'?"),
        ("cluster status .", "Name a directory with --dir."),
        ("--level one get a", "go after its name: kv COMMAND --level ..."),
        ("cluster --dir d status", "go after its name: kv cluster COMMAND --dir ..."),
        ("cluster logs n1", "/NODE/log"),
        ("ttl t", "Did you mean 'lease show'? For the ID of a key's lease: kv get KEY -o json"),
        ("lease show t", "For the ID of a key's lease: kv get KEY -o json"),
        ("status n1", "One argument too many: kv status takes options only."),
    ],
)
def test_syntax_of_other_tools_and_omitted_arguments_get_hints(line: str, suggestion: str, capsys: Captured) -> None:
    assert main.run(line.split()) == Exit.USAGE
    assert suggestion in capsys.readouterr().err.splitlines()[-1]


def test_hints_name_only_existing_commands_and_options() -> None:
    tree = {path: command for path, command, _ in reference.walk()}
    names = {word for path in tree for word in path.split()}
    for suggestion in {each for alternatives in CALLED_ELSEWHERE.values() for each in alternatives}:
        words, _, option = suggestion.partition(" --")
        if not suggestion.startswith("--"):
            assert words in tree or words in names
        if option:
            assert any(f"--{option}" in each.opts for each in tree[words].params)

    options = {name for command in tree.values() for each in command.params for name in each.opts}
    suggested = {suggestion.split()[0] for alternatives in OPTIONS_ELSEWHERE.values() for suggestion in alternatives}
    assert suggested <= options


@pytest.mark.parametrize(
    "line",
    [
        "put color red --if-value blue",
        "put -x color red",
        "import file --preview",
        "get k -x",
        "du --deep",
        "lock n -x -- true",
    ],
)
def test_unknown_option_is_not_taken_for_an_argument_that_is_given_or_optional(line, capsys):
    assert main.run(line.split()) == Exit.USAGE

    message = capsys.readouterr().err
    assert "option" in message
    assert not re.search(r"(needs|after) --", message)
