"""Expands the simple macros that declare public items of the Rust SDK, such as `Reason`.

Such a macro has one rule, takes identifiers and string literals, and is used in its own file. It may repeat its whole
pattern. The items of any other macro stay unknown, so a released name that moves into one is reported as gone.
"""

import re
from collections.abc import Iterator

from tree_sitter import Node

from syntax import children, field

FRAGMENTS = {"ident": r"\w+", "literal": r'"(?:[^"\\]|\\.)*"'}
DOCUMENTATION = re.compile(r"\$\(#\[\$\w+(?::meta)?\]\)\*|^\s*//.*", re.MULTILINE)
REPETITION = re.compile(r"\$\((.*?)\)(,?)\*", re.DOTALL)


def expand(items: list[Node]) -> Iterator[str]:
    """The source that each use of a macro among a file's items stands for."""
    macros = {field(it, "name"): list(children(it, "macro_rule")) for it in items if it.type == "macro_definition"}
    for use in (it for it in items if it.type == "macro_invocation"):
        rules = macros.get(field(use, "macro"), [])
        if len(rules) != 1:
            continue
        pattern, body = (inside(rules[0].children_by_field_name(it)[0]) for it in ("left", "right"))
        rows = [it.groupdict() for it in re.finditer(matcher(pattern), inside(use.named_children[-1]))]
        if rows:
            yield substitute(body, rows)


def inside(brackets: Node) -> str:
    return DOCUMENTATION.sub("", (brackets.text or b"").decode()[1:-1])


def matcher(pattern: str) -> str:
    tokens = re.findall(r"\$(\w+):(\w+)|(\S)", REPETITION.sub(r"\1", pattern))
    return r"\s*".join(re.escape(other) or f"(?P<{name}>{FRAGMENTS.get(kind, '(?!)')})" for name, kind, other in tokens)


def substitute(body: str, rows: list[dict[str, str]]) -> str:
    def fill(source: str, row: dict[str, str]) -> str:
        return re.sub(r"\$(\w+)", lambda it: row.get(it[1], it[1]), source)

    return fill(REPETITION.sub(lambda it: it[2].join(fill(it[1], row) for row in rows), body), rows[0])
