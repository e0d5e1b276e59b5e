"""Command lines and settings: every option of a release's help pages and configuration file is still accepted.

The wording of a help page may change, and a command or flag may become a visible alias of a new name.
Not here: the output of commands (scenario).
"""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from version import Finding, Version, records

# In the directory of a release. The page of `kvctl shard list` is help/kvctl_shard_list.txt.
HELP = "help"
SETTINGS = "settings.toml"

PROGRAMS = ("kvctl", "kv-node")
PRINT_DEFAULTS = "kv-node config --data-dir /var/lib/kv"
# Defaults that became automatic. A unit test of kv-node checks that the effective value is never below the old one.
AUTOMATIC_DEFAULTS = {"connections_max = 8192": "connections_max = 0"}
VARIABLE = r"\bKV_[A-Z_]+\b"


@dataclass(frozen=True)
class Parameter:
    """A flag or a positional argument of a help page."""

    # The long name, the short name and the aliases of a flag; "argument N" for a positional argument.
    names: tuple[str, ...]
    takes_value: bool
    is_required: bool
    is_repeatable: bool
    variable: str | None
    default: str | None
    choices: frozenset[str]


def check(version: Version) -> Iterator[Finding]:
    for release, directory in records(HELP):
        pages = {file.stem.replace("_", " "): file.read_text() for file in sorted(directory.glob("*.txt"))}
        for command, then in pages.items():
            faults = list(changed_page(version, command, then))
            for name, *aliases in subcommands(then):
                if name == "help" and version.run(f"{command} help").returncode != 0:
                    faults.append(f"`{command} help` is gone")
                for alias in aliases:
                    faults += changed_page(version, f"{command} {alias}", pages[f"{command} {name}"])
            yield f"{release}: {command} --help", faults
        # A variable that belongs to no flag may move from one page to another.
        known = set(re.findall(VARIABLE, " ".join(page(version, command) for command in pages)))
        gone = set(re.findall(VARIABLE, " ".join(pages.values()))) - known
        yield f"{release}: environment variables", [f"{variable} is gone" for variable in sorted(gone)]
    for release, file in records(SETTINGS):
        for what, faults in settings(version, file):
            yield f"{release}: {what}", faults


def record(version: Version, release: Path) -> None:
    (release / HELP).mkdir(exist_ok=True)
    commands = list(PROGRAMS)
    while commands:
        command = commands.pop()
        text = page(version, command)
        (release / HELP / f"{command.replace(' ', '_')}.txt").write_text(text)
        commands += [f"{command} {name}" for name, *_ in subcommands(text) if name != "help"]
    (release / SETTINGS).write_text(version.run(PRINT_DEFAULTS).stdout)


@cache
def page(version: Version, command: str) -> str:
    """The help page of a command; empty if there is no such command."""
    return version.run(f"{command} --help", {"COLUMNS": "100"}).stdout


def changed_page(version: Version, command: str, then: str) -> Iterator[str]:
    now = page(version, command)
    if not now:
        yield f"`{command}` is gone"
        return
    # The pages of kv-node describe some defaults in prose; `settings` compares the real ones.
    faults = changed_parameters(parameters(then), parameters(now), with_defaults=command.startswith("kvctl"))
    yield from (f"`{command}`: {fault}" for fault in faults)
    yield from (f"`{command}`: exit code {code} is gone" for code in sorted(exit_codes(then) - exit_codes(now)))


def changed_parameters(then: list[Parameter], now: list[Parameter], *, with_defaults: bool) -> Iterator[str]:
    for old in then:
        name = old.names[0]
        new = next((parameter for parameter in now if name in parameter.names), None)
        if new is None:
            yield f"{name} is gone"
            continue
        yield from (f"{other} no longer means {name}" for other in old.names if other not in new.names)
        yield from (f"{name} no longer takes {choice}" for choice in sorted(old.choices - new.choices))
        if old.takes_value != new.takes_value:
            yield f"{name} {'no longer takes' if old.takes_value else 'now needs'} a value"
        if old.is_repeatable and not new.is_repeatable:
            yield f"{name} no longer takes several values"
        if old.variable and old.variable != new.variable:
            yield f"{old.variable} no longer sets {name}"
        if with_defaults and old.default and new.default and old.default != new.default:
            yield f"the default of {name} is {new.default}, not {old.default}"
    required = {old.names[0] for old in then if old.is_required}
    yield from (f"{new.names[0]} is now required" for new in now if new.is_required and required.isdisjoint(new.names))


def parameters(text: str) -> list[Parameter]:
    usage = re.search(r"^Usage: (.*)", text, re.M)
    # Flags outside of `[...]` and of a choice `<a | b>`.
    required_flags = re.findall(r"--[\w-]+", re.sub(r"\[[^]]*\]|<[^|]*\|.*>", "", usage[1] if usage else ""))
    found = []
    positionals = 0
    for entry in entries(text):
        if flag := re.match(r"(?:(-\w), )?(--[\w-]+)( <)?", entry):
            names = (flag[2], *filter(None, [flag[1]]), *aliases(entry))
            takes_value = bool(flag[3])
            is_required = flag[2] in required_flags
        elif re.match(r"[<[][A-Z]", entry):
            positionals += 1
            names = (f"argument {positionals}",)
            takes_value = True
            is_required = entry.startswith("<")
        else:
            continue
        default = annotation("default", entry)
        listed = re.findall(r" - ([\w-]+)", entry.partition("Possible values:")[2])
        choices = listed or (annotation("possible values", entry) or "").replace(",", "").split()
        found.append(
            Parameter(
                names=names,
                takes_value=takes_value,
                is_required=is_required,
                is_repeatable=entry.split()[0].endswith("..."),
                variable=annotation("env", entry),
                # A default that names a variable is prose.
                default=None if default and "KV_" in default else default,
                choices=frozenset(choices),
            )
        )
    return found


def entries(text: str) -> list[str]:
    """The items of a page's lists, one line each. An item's further lines are indented by more than 6 columns."""
    return [" ".join(entry.split()) for entry in re.findall(r"^ {2,6}\S.*(?:\n+ {7}.*)*", text, re.M)]


def annotation(name: str, entry: str) -> str | None:
    """The text of `[name: text]`."""
    found = re.search(rf"\[{name}: ([^]]+)\]", entry)
    return found[1] if found else None


def aliases(entry: str) -> list[str]:
    listed = re.findall(r"\[(?:short )?alias(?:es)?: ([^]]+)\]", entry)
    return [name for names in listed for name in names.split(", ")]


def subcommands(text: str) -> list[list[str]]:
    """The name and the aliases of each command that a page lists under a title that ends in "commands"."""
    lists = re.findall(r"^(?:\S.* )?commands:\n((?:  .*\n)+)", text, re.M | re.I)
    return [[entry.split()[0], *aliases(entry)] for listed in lists for entry in entries(listed)]


def exit_codes(text: str) -> set[str]:
    return set(re.findall(r"^ {2,6}(\d+) ", text, re.M))


def settings(version: Version, file: Path) -> Iterator[Finding]:
    """Each setting is accepted in the file, as a variable and as a flag, and has the same default."""
    lines = [line for line in file.read_text().splitlines() if not line.startswith("#")]
    values = {name: value.strip('"') for name, value in (line.split(" = ", 1) for line in lines)}
    variables = {f"KV_{name.upper()}": value for name, value in values.items()}
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]
    ways = {
        "file": (shlex.join(["kv-node", "config", "--config", str(file)]), {}),
        "variables": ("kv-node config", variables),
        "flags": (shlex.join(["kv-node", "config", *flags]), {}),
        "default": (PRINT_DEFAULTS, {}),
    }
    for way, (command, environment) in ways.items():
        done = version.run(command, environment)
        in_force = done.stdout.splitlines()
        expected = [AUTOMATIC_DEFAULTS.get(line, line) for line in lines] if way == "default" else lines
        faults = [f"not in force: {line}" for line in expected if line not in in_force]
        yield f"settings by {way}", faults if done.returncode == 0 else done.stderr.splitlines()
