"""The exported names of the Go SDK, from its sources."""

import re
from collections.abc import Iterator
from pathlib import Path

import tree_sitter_go
from tree_sitter import Language, Node, Parser

from shapes import Names, Shape
from syntax import children, field, text

PREDECLARED = re.compile(r"any|bool|byte|comparable|error|rune|string|uintptr|(u?int|float|complex)\d*")


def read(root: Path) -> Names:
    parser, module = Parser(Language(tree_sitter_go.language())), root / "sdks/go"
    names: Names = {}
    for path in sorted(module.rglob("*.go")):
        # The comparison of the RPCs covers generated messages and stubs.
        if "internal" in path.relative_to(module).parts or path.name.endswith(("_test.go", ".pb.go")):
            continue
        package = "/".join(("quorate", *path.parent.relative_to(module).parts))
        for name, shape in declarations(parser.parse(path.read_bytes()).root_node):
            if all(part[:1].isupper() for part in name.split(".")):
                names[f"Go {package}.{name}"] = shape
    return names


def declarations(parent: Node) -> Iterator[tuple[str, Shape]]:
    implied = ""
    for node in parent.named_children:
        name = field(node, "name")
        match node.type:
            case "const_declaration" | "var_declaration" | "var_spec_list" | "type_declaration":
                yield from declarations(node)
            case "function_declaration":
                yield name, Shape(f"func{signature(node)}")
            case "method_declaration":
                [receiver] = children(node.child_by_field_name("receiver"), "parameter_declaration")
                owner = field(receiver, "type").partition("[")[0]
                offers = set() if owner.startswith("*") else {"its receiver by value"}
                yield f"{owner.lstrip('*')}.{name}", Shape(f"func{signature(node)}", frozenset(offers))
            case "const_spec" | "var_spec":
                # A constant without a value repeats the type of the one before it.
                implied = field(node, "type") if field(node, "value") or field(node, "type") else implied
                for it in node.children_by_field_name("name"):
                    yield text(it), Shape(f"{node.type.removesuffix('_spec')} {implied}".strip())
            case "type_spec" | "type_alias":
                yield from type_(name, node)


def type_(name: str, spec: Node) -> Iterator[tuple[str, Shape]]:
    definition = spec.child_by_field_name("type")
    assert definition
    parameters = field(spec, "type_parameters")
    if definition.type == "struct_type":
        yield name, Shape(f"{parameters}struct")
        for member in children(definition.named_children[0], "field_declaration"):
            kind = written(member.child_by_field_name("type"))
            embedded = re.findall(r"\w+", kind.partition("[")[0])[-1:]
            for it in list(map(text, member.children_by_field_name("name"))) or embedded:
                yield f"{name}.{it}", Shape(kind)
    elif definition.type == "interface_type":
        methods = {field(it, "name"): signature(it) for it in children(definition, "method_elem")}
        yield from ((f"{name}.{method}", Shape(f"func{it}")) for method, it in methods.items())
        embedded_types = {f"the embedded {text(it)}" for it in children(definition, "type_elem")}
        # No program can implement an interface that has an unexported method.
        is_sealed = any(not it[0].isupper() for it in methods)
        demands = embedded_types | {f"the required method {it}" for it in methods}
        yield name, Shape(f"{parameters}interface", frozenset(embedded_types), frozenset(demands), is_sealed)
    else:
        yield name, Shape(parameters + written(definition))


def signature(function: Node) -> str:
    result = function.child_by_field_name("result")
    results = written(result) if result is None or result.type == "parameter_list" else f"({written(result)})"
    parts = (function.child_by_field_name(it) for it in ("type_parameters", "parameters"))
    return f"{''.join(map(written, parts))} {results}".strip()


def written(node: Node | None) -> str:
    """A type without the names of parameters and of unexported types, on which no program can depend."""
    if node is None or node.type == "comment":
        return ""
    if node.type == "function_type":
        return f"func{signature(node)}"
    if node.type == "parameter_list":
        types = []
        for it in children(node, "parameter_declaration", "variadic_parameter_declaration"):
            kind = "..." * it.type.startswith("variadic") + written(it.child_by_field_name("type"))
            types += [kind] * max(1, len(it.children_by_field_name("name")))
        return f"({', '.join(types)})"
    if node.type == "type_identifier" and not (text(node)[0].isupper() or PREDECLARED.fullmatch(text(node))):
        return "unexported"
    if not node.children:
        return text(node) + " " * (node.type in ("chan", ",", "identifier"))
    return "".join(map(written, node.children))
