"""Finds the commands, options and settings that a page names, and looks them up in the generated reference."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from manual_pages import SHELL_LANGUAGES, blocks_of, prose_of
from manual_runner import REPOSITORY

# These names look like Quorate's commands, options or settings, but are something else.
OTHER_NAMES = {
    "options of curl, cargo and Gunicorn": "--cacert --data-binary --jobs --profile --preload",
    "options of Helm and kubectl": "--set-file --delete-emptydir-data",
    "options of Kafka's and Flink's tools": "--command-config --reset-offsets --allowNonRestoredState",
    "options of `cargo xtask bench`": "--json --kafka-home --load --only --quick --quorate --without-fsync",
    "options of its survey": "--list --python --rounds --scale",
    "a hidden option of `quorate apply`": "--parallel",
    "values of the Helm chart": "blobs.claim blobs.secret kafka.address storage.size tier.claim tier.secret",
    "permissions": "cluster.get cluster.import cluster.operate",
    "audit events": "cluster.backup cluster.erase cluster.export cluster.finish_upgrade cluster.verify cluster.zones",
    "settings of Kafka's topics": "retention.bytes retention.ms",
    "a topic, a method, and a misspelling on purpose": "kafka.heartbeats blobs.publish limits.memory_byte",
}
# Keys are derived from these texts.
NO_COMMANDS = ("quorate envelope 1", "quorate ledger salt")
FILE_ENDINGS = (".key", ".log", ".mjs", ".pem", ".toml")


@dataclass
class Command:
    subcommands: dict[str, str]
    """Maps each name and each alias to the subcommand's name."""
    options: dict[str, bool]
    """Tells for each option whether a value must follow it."""
    has_arguments: bool


def _read_command(help_text: str) -> Command:
    subcommands: dict[str, str] = {}
    listing = "".join(re.findall(r"^(?:\w+ c|C)ommands:\n((?: .*\n?)+)", help_text, re.MULTILINE))
    for name, description in re.findall(r"^  (\S+)(.*(?:\n   .*)*)", listing, re.MULTILINE):
        aliases = re.search(r"\[alias(?:es)?:([^]]*)\]", description)
        subcommands |= dict.fromkeys([name, *re.findall(r"[\w-]+", aliases[1] if aliases else "")], name)

    options: dict[str, bool] = {}
    for short, long, value in re.findall(r"^  (?:(-\w), |    )(--[\w-]+)( <)?", help_text, re.MULTILINE):
        options |= dict.fromkeys([short or long, long], bool(value))

    return Command(subcommands, options, "\nArguments:\n" in help_text)


def _reference(name: str) -> str:
    return (REPOSITORY / "docs/reference" / name).read_text()


_HELP_TEXTS = re.findall(r"^#+ (quorate.*)\n\n```text\n((?s:.*?))^```", _reference("cli.md"), re.MULTILINE)
COMMANDS = {name: _read_command(help_text) for name, help_text in _HELP_TEXTS}
OPTIONS = {option for command in COMMANDS.values() for option in command.options}
SETTINGS = set(re.findall(r"^## (\w+\.\w+)$", _reference("configuration.md"), re.MULTILINE))
SECTIONS = {setting.partition(".")[0] for setting in SETTINGS}


def unknown_names(page: str) -> list[str]:
    """Returns the subcommands, options and settings that a page names, but that don't exist."""
    spans = [" ".join(it.split()) for it in re.findall(r"`([^`]+)`", prose_of(page)) if it not in NO_COMMANDS]
    scripts = [it.code.replace("\\\n", " ") for it in blocks_of(page) if it.language in SHELL_LANGUAGES]
    commands = [words for code in [*spans, *scripts] for words in _commands_in(code)]

    options = {it for span in spans if span.startswith("--") for it in _words(span) if it.startswith("--")}
    settings = {name for span in spans for name in re.findall(r"^(?:--set )?(\w+\.[a-z_]+)(?: ?=|$)", span)}
    settings = {it for it in settings if it.partition(".")[0] in SECTIONS and not it.endswith(FILE_ENDINGS)}
    settings |= {name for words in commands for name in re.findall(r"--set (\w+\.\w+)=", " ".join(words))}
    settings |= {name for it in blocks_of(page) if it.language == "toml" for name in _settings_in(it.code)}

    unknown = {mistake for words in commands for mistake in _mistakes_in(words)}
    unknown |= {it.partition("=")[0] for it in options} - OPTIONS
    unknown |= settings - SETTINGS
    return sorted(unknown - set(" ".join(OTHER_NAMES.values()).split()))


def _words(code: str) -> list[str]:
    """Splits shell code into words and operators. A quoted text stays within one word."""
    return re.findall(r"""(?:'[^']*'|"[^"]*"|[^\s|;&()])+|[\n|;&()]""", code)


def _commands_in(code: str) -> Iterator[list[str]]:
    """Yields the words that follow each `quorate` in shell code, up to the end of that command."""
    words = _words(re.sub(r"(?m)(^|\s)#.*", "", code))
    for index, word in enumerate(words):
        # After an option, the word is that option's value, as in `sudo -u quorate`.
        if word == "quorate" and not (index and re.fullmatch(r"-+[\w-]*\w", words[index - 1])):
            rest = words[index + 1 :]
            yield rest[: next((end for end, it in enumerate(rest) if it in "\n|;&()" or it == "--"), None)]


def _mistakes_in(words: list[str]) -> Iterator[str]:
    name = "quorate"
    options = dict(COMMANDS[name].options)
    remaining = iter(words)
    for word in remaining:
        command = COMMANDS[name]
        if option := re.fullmatch(r"(--[\w-]+|-[a-zA-Z])(=.*)?", word):
            if option[1] not in options:
                yield f"{name} {option[1]}"
            elif options[option[1]] and not option[2]:
                next(remaining, None)
        elif word == "help":
            return
        elif word in command.subcommands:
            name = f"{name} {command.subcommands[word]}"
            options = COMMANDS["quorate"].options | COMMANDS[name].options
        elif command.subcommands and not command.has_arguments and re.fullmatch(r"[a-z][a-z-]*", word):
            yield f"{name} {word}"
            return


def _settings_in(toml: str) -> Iterator[str]:
    """Yields the keys in those sections that a node's file can have. Other sections belong to other files."""
    for section, body in re.findall(r"^\[(\w+)\].*\n((?:(?!\[).*\n)*)", toml, re.MULTILINE):
        if section in SECTIONS:
            yield from (f"{section}.{key}" for key in re.findall(r"^(\w+) *=", body, re.MULTILINE))
