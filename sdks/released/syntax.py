"""Access to the syntax trees of Go and Rust."""

from collections.abc import Iterator

from tree_sitter import Node


def text(node: Node | None) -> str:
    """The source of a node on one line, or "" for none."""
    return " ".join(node.text.decode().split()) if node and node.text else ""


def field(node: Node, name: str) -> str:
    return text(node.child_by_field_name(name))


def children(node: Node | None, *kinds: str) -> Iterator[Node]:
    return (child for child in (node.named_children if node else ()) if child.type in kinds)
