"""The public names of the Rust SDK, from its sources.

The lint `unreachable_pub` makes sure that what is `pub` in the SDK is exported. Unlike cargo-semver-checks, this also
sees the types that the SDK re-exports from the project's other crates.
"""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import tree_sitter_rust
from tree_sitter import Language, Node, Parser

from rust_macros import expand
from shapes import Names, Shape
from syntax import children, field, text

# May gain variants, although they aren't `#[non_exhaustive]`. docs/reference/compatibility.md lists them.
GROWING = {"Reason"}

TYPES = ("struct_item", "enum_item", "trait_item", "type_item")


def read(root: Path) -> Names:
    manifest = tomllib.loads((root / "crates/client/Cargo.toml").read_text())
    names = {f"Rust feature {it}": Shape() for it in manifest["features"] if it != "sabotage"}
    # The generated types of `quorate-proto` are covered by the comparison of the RPCs.
    crates = [it.removeprefix("quorate-") for it in manifest["dependencies"] if it.startswith("quorate-")]
    defined: dict[str, Names] = {}
    for crate in (*(it for it in crates if it != "proto"), "client"):
        defined |= definitions(root / "crates" / crate / "src")
    for original, name in exports(root / "crates/client/src/lib.rs"):
        for member, shape in defined.get(original, {"": Shape()}).items():
            names[f"Rust quorate_client::{name}{member}"] = shape
    return names


def parse(source: str) -> list[Node]:
    return Parser(Language(tree_sitter_rust.language())).parse(source.encode()).root_node.named_children


def exports(lib: Path) -> Iterator[tuple[str, str]]:
    """The original and the exported name of all that the crate's root makes public."""
    for item in filter(is_public, parse(lib.read_text())):
        if item.type == "use_declaration":
            for original, alias in re.findall(r"(\w+)(?: as (\w+))? ?(?:[,}]|$)", field(item, "argument")):
                yield original, alias or original
        else:
            yield field(item, "name"), field(item, "name")


def definitions(directory: Path) -> dict[str, Names]:
    """The public items of a crate by their names, each with its members. The member "" is the item itself."""
    found: dict[str, Names] = {}
    for path in sorted(directory.rglob("*.rs")):
        if path.stem.endswith("tests"):
            continue
        items = parse(path.read_text())
        items += [item for source in expand(items) for item in parse(source)]
        private = {field(it, "name") for it in items if it.type in TYPES and not is_public(it)}
        for item in items:
            if item.type == "impl_item" and "cfg(test)" not in attributes(item):
                owner = written(item.child_by_field_name("type")).partition("<")[0]
                if owner not in private:
                    found.setdefault(owner, {}).update(implemented(item, owner))
            elif is_public(item) and item.type != "use_declaration":
                found.setdefault(field(item, "name"), {}).update(declared(item))
    return {name: members for name, members in found.items() if "" in members}


def is_public(node: Node) -> bool:
    return any(text(it) == "pub" for it in children(node, "visibility_modifier")) and not any(
        it in attributes(node) for it in ("doc(hidden)", "cfg(test)")
    )


def attributes(node: Node) -> str:
    found, before = "", node.prev_named_sibling
    while before and before.type in ("attribute_item", "line_comment"):
        found += text(before) if before.type == "attribute_item" else ""
        before = before.prev_named_sibling
    return found


def declared(item: Node) -> Iterator[tuple[str, Shape]]:
    name, body = field(item, "name"), item.child_by_field_name("body")
    kind = item.type.removesuffix("_item") + written(item.child_by_field_name("type_parameters"))
    for derives in re.findall(r"derive\((.*?)\)", attributes(item)):
        yield from ((f": {it}", Shape()) for it in re.findall(r"(\w+) ?(?:,|$)", derives))
    match item.type:
        case "struct_item":
            yield from fields("", item, kind)
        case "enum_item":
            variants = list(children(body, "enum_variant"))
            for variant in variants:
                yield from fields(f"::{field(variant, 'name')}", variant, "variant")
            is_open = name in GROWING or "non_exhaustive" in attributes(item)
            yield "", closed(kind, None if is_open else [f"the variant {field(it, 'name')}" for it in variants])
        case "trait_item":
            for method in children(body, "function_item", "function_signature_item"):
                yield f"::{field(method, 'name')}", function(method, name)
            required = [field(it, "name") for it in children(body, "function_signature_item", "associated_type")]
            kind += written(item.child_by_field_name("bounds"))
            yield "", Shape(kind, demands=frozenset(f"the required member {it}" for it in required))
        case "function_item":
            yield "", function(item, "")
        case "mod_item":
            yield "", Shape(kind)
            for inner in filter(is_public, body.named_children if body else ()):
                yield from ((f"::{field(inner, 'name')}{member}", shape) for member, shape in declared(inner))
        case _:
            yield "", Shape(f"{kind} {written(item.child_by_field_name('type'))}")


def fields(path: str, item: Node, kind: str) -> Iterator[tuple[str, Shape]]:
    """A struct or a variant, and its public fields."""
    body = item.child_by_field_name("body")
    if body and body.type == "ordered_field_declaration_list":
        types = enumerate(body.children_by_field_name("type"))
        members = [(str(number), it, text(it.prev_named_sibling) == "pub") for number, it in types]
    else:
        named = children(body, "field_declaration")
        members = [(field(it, "name"), it.children_by_field_name("type")[0], is_public(it)) for it in named]
    public = {name: type_ for name, type_, is_pub in members if is_pub or kind == "variant"}
    yield from ((f"{path}.{name}", Shape(written(type_))) for name, type_ in public.items())
    is_open = len(public) < len(members) or "non_exhaustive" in attributes(item)
    yield path, closed(kind, None if is_open else [f"the field {it}" for it in public])


def closed(kind: str, members: list[str] | None) -> Shape:
    """A type whose `members` a program may list completely, in a literal or a `match`. `None`: it can't."""
    if members is None:
        return Shape(kind, is_open=True)
    return Shape(kind, frozenset({"its exhaustiveness"}), frozenset(members))


def implemented(block: Node, owner: str) -> Iterator[tuple[str, Shape]]:
    if trait := block.child_by_field_name("trait"):
        yield f": {written(trait)}", Shape()
        return
    for item in filter(is_public, children(block.child_by_field_name("body"), "function_item", "const_item")):
        if item.type == "const_item":
            shape = Shape(f"const {written(item.child_by_field_name('type'))}")
        else:
            shape = function(item, owner)
        yield f"::{field(item, 'name')}", shape


def function(item: Node, owner: str) -> Shape:
    modifiers = " ".join(map(text, children(item, "function_modifiers"))).split()
    parameters = [
        written(it.child_by_field_name("type")) if it.type == "parameter" else text(it).removeprefix("mut ")
        for it in children(item.child_by_field_name("parameters"), "parameter", "self_parameter")
    ]
    generics, result = (written(item.child_by_field_name(it)) for it in ("type_parameters", "return_type"))
    bounds = "".join(f" {written(it)}" for it in children(item, "where_clause"))
    kind = f"{'async ' * ('async' in modifiers)}fn{generics}({', '.join(parameters)}) -> {result or '()'}{bounds}"
    return Shape(re.sub(r"\bSelf\b", owner, kind), frozenset({"`const`"} if "const" in modifiers else ()))


def written(node: Node | None) -> str:
    """A type without the paths of modules and the traces of line breaks."""
    source = re.sub(r"\b(?:[a-z_][a-z_\d]*::)+", "", text(node))
    return re.sub(r"(?<=[<(]) |,? (?=[>)])|,$", "", source)
