"""Commands, flags, settings, metrics and error reasons, from the generated pages that tests keep up to date."""

import re
from collections.abc import Iterator
from pathlib import Path

from shapes import Names, Shape

# The collectors of these metrics put the prefix before a shorter name.
METRIC_PREFIXES = ("", "quorate_", "quorate_subscription_", "quorate_consumer_group_", "quorate_topic_")


def page(root: Path, name: str) -> str:
    return (root / "docs/reference" / f"{name}.md").read_text()


def commands(root: Path) -> Names:
    helps = dict(re.findall(r"^#+ (quorate.*)\n\n```text\n((?s:.*?))^```", page(root, "cli"), re.MULTILINE))
    names: Names = {}
    for command, text in helps.items():
        names |= flags(command, text)
        for position, (head, about) in enumerate(entries(text, "Arguments", r"  [<\[]"), 1):
            offers = choices(about) | ({"repetition"} if head.endswith("...") else set())
            names[f"argument {command} #{position}"] = Shape(offers=frozenset(offers))
        names[f"command {command}"] = Shape(demands=required(text))
    # A command stays usable if its name becomes an alias, so each spelling is a name of its own.
    for command, text in reversed(helps.items()):
        for head, about in entries(text, "Commands", r"  \w"):
            own = f"{command} {head.split()[0]}"
            for alias in listed("alias(?:es)?", f"{head} {about}"):
                for name, shape in list(names.items()):
                    kind, path = name.split(" ", 1)
                    if f"{path} ".startswith(f"{own} "):
                        names[f"{kind} {command} {alias}{path.removeprefix(own)}"] = shape
    return names


def entries(text: str, heading: str, start: str) -> Iterator[tuple[str, str]]:
    """The first and the further lines of each entry below the headings of a help text that match."""
    for section in re.findall(rf"^(?:{heading}):\n((?: .*\n|\n)*)", text, re.MULTILINE):
        for entry in re.split(rf"^(?={start})", section, flags=re.MULTILINE)[1:]:
            head, _, about = entry.partition("\n")
            yield head.strip(), about


def flags(command: str, text: str) -> Names:
    names: Names = {}
    for head, about in entries(text, r"[A-Z][\w ]*", r" {2,6}-"):
        spellings = re.findall(r"(?:^| )(--?\w[\w-]*)", head) + listed("alias(?:es)?", about)
        if re.search(r"\[=?<", head):
            offers = {"its use with a value", "its use without a value"}
        else:
            offers = {"its use with a value" if "<" in head else "its use without a value"}
        offers |= choices(about) | {f"the variable {it}" for it in re.findall(r"\[env:\s+(\w+)", about)}
        names |= {f"flag {command} {spelling}": Shape(offers=frozenset(offers)) for spelling in spellings}
    return names


def listed(label: str, text: str) -> list[str]:
    """The items of a list like `[aliases: a, b]`."""
    found = re.findall(rf"\[{label}: ([^\]]*)\]", " ".join(text.split()))
    return [item for items in found for item in items.split(", ")]


def choices(about: str) -> set[str]:
    described = re.findall(r"^ +- ([\w.-]+)(?::|$)", about.partition("Possible values:")[2], re.MULTILINE)
    return {f"the value {it}" for it in described + listed("possible values", about)}


def required(text: str) -> frozenset[str]:
    """The flags and arguments that the first usage line demands. A choice among several counts as neither."""
    usage = re.sub(r"\[.*?\]|<--\S.*>>|<COMMAND>", "", text.partition("Usage: ")[2].partition("\n")[0])
    demands = {f"the required flag {it}" for it in re.findall(r"--[\w-]+", usage)}
    arguments = re.sub(r"--[\w-]+ <.*?>", "", usage).count("<")
    return frozenset(demands | {f"the required argument #{position + 1}" for position in range(arguments)})


def settings(root: Path) -> Names:
    names: Names = {}
    for section in page(root, "configuration").split("\n## ")[1:]:
        facts = dict(re.findall(r"^- (Values|Default|Variable): (.*)", section, re.MULTILINE))
        values, limits = re.sub(r" \(.*\)", "", facts["Values"]), None
        offers = {f"the variable {facts['Variable']}"} | {f"the value {it}" for it in re.findall("`(.*?)`", values)}
        if numbers := re.search(r"(-?\d+) to (\d+)", values):
            kind, limits = "number", (int(numbers[1]), int(numbers[2]))
        else:
            kind = "choice" if values.startswith("`") else values
        demands = {"the need for a value"} if facts["Default"].startswith("none;") else set()
        names[f"setting {section.split()[0]}"] = Shape(kind, frozenset(offers), frozenset(demands), limits=limits)
    return names


def metrics(root: Path) -> Names:
    """The page keeps the row of a metric that no node exports any more, so the code must have the name too."""
    sources = [path for path in root.glob("crates/*/src/**/*.rs") if "metrics" in str(path.relative_to(root))]
    sources += root.glob("crates/broker/src/**/*.rs")
    literals = {it for path in set(sources) for it in re.findall(r'"(\w+)"', path.read_text())}
    rows = re.findall(r"^\| `(\w+)` \| (\w+) \|", page(root, "metrics"), re.MULTILINE)
    return {
        f"metric {name}": Shape(kind)
        for name, kind in rows
        if any(name.removeprefix(prefix) in literals for prefix in METRIC_PREFIXES)
    }


def errors(root: Path) -> Names:
    rows = re.findall(r"^\| `(\w+)` \| (\w+) \|", page(root, "errors"), re.MULTILINE)
    return {f"reason {name}": Shape(code) for name, code in rows}
