"""Finds the tests of a release that the working tree still has, unchanged.

A test is compared together with all that it may use: helpers, fixtures, constants, imports, and the pages and data
files that any of these name. Uses are found by words, also in strings, without resolving scopes or types. That finds
too many uses, which at worst runs a test that could have been left out.
"""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import tree_sitter_go
from tree_sitter import Language, Node, Parser

import syntax

# The files outside an SDK's directory that its tests can read.
DATA_FILES = ("docs/**/*", "sdks/*", "README.md", "LICENSE")
# Stands among the names of a declaration that takes effect although no test names it, such as `TestMain`.
IMPLICIT = "*"


@dataclass(frozen=True)
class Declaration:
    """A piece of test code or a data file. Code uses it by mentioning one of its `names`."""

    names: frozenset[str]
    source: str = ""
    data: bytes = b""

    @cached_property
    def words(self) -> set[str]:
        """All that could be an identifier, the name of a file, or a method, which is written `.name`."""
        methods = {f".{name}" for name in re.findall(r"\.\s*(\w+)", self.source)}
        return {*methods, *re.findall(r"\w+", self.source), *re.findall(r"[\w.-]+", self.source)}


# Each test by its name, with all that it may use.
Tests = dict[str, set[Declaration]]


def tests(language: str, release: Path, today: Path) -> set[str]:
    """The names of the tests that are the same in both trees. Python's are without their parameters."""
    read = {"python": python_tests, "go": go_tests}[language]
    current = read(today)
    return {name for name, used in read(release).items() if current.get(name) == used}


def used_by(test: str, visible: list[Declaration]) -> set[Declaration]:
    used: set[Declaration] = set()
    words = {test, IMPLICIT}
    while found := {it for it in visible if it.names & words} - used:
        used |= found
        words = {word for it in found for word in it.words}
    return used


def data_files(root: Path, own_files: list[Path]) -> list[Declaration]:
    """`own_files` lie among the tests, which may find them without naming them. So they count for every test."""
    shared_files = [path for pattern in DATA_FILES for path in root.glob(pattern)]
    return [
        Declaration(frozenset({IMPLICIT if path in own_files else path.name}), data=path.read_bytes())
        for path in shared_files + own_files
        if path.is_file()
    ]


def python_tests(root: Path) -> Tests:
    """Tests in classes and in subdirectories aren't listed, so they always count as changed."""
    directory = root / "sdks/python/tests"
    sources = list(directory.glob("*.py"))
    modules = {path.stem: ast.parse(path.read_text()) for path in sources}
    declarations = {name: list(python_declarations(module)) for name, module in modules.items()}
    data = data_files(root, [it for it in directory.rglob("*") if it not in sources and it.suffix != ".pyc"])

    found: Tests = {}
    for name, module in modules.items():
        visible = data + [it for other in visible_modules(name, declarations) for it in declarations[other]]
        for node in module.body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
                found[f"{name}.py::{node.name}"] = used_by(node.name, visible)
    return found


def visible_modules(name: str, modules: dict[str, list[Declaration]]) -> set[str]:
    """A module, `conftest`, and the modules that they mention, directly or through each other."""
    visible: set[str] = set()
    words = {name, "conftest"}
    while found := (words & modules.keys()) - visible:
        visible |= found
        words = {word for module in found for it in modules[module] for word in it.words}
    return visible


def python_declarations(module: ast.Module) -> Iterator[Declaration]:
    for node in module.body[1:] if ast.get_docstring(module) else module.body:
        match node:
            case ast.Import() | ast.ImportFrom():
                # Each name counts alone, so that an import for a new test doesn't change the other tests.
                origin = getattr(node, "module", "")
                for alias in node.names:
                    name = IMPLICIT if origin == "__future__" else alias.asname or alias.name.partition(".")[0]
                    yield python_declaration(name, f"{origin} {alias.name}")
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                yield python_declaration(node.name, ast.unparse(node))
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield python_declaration(name, ast.unparse(node))
            case _:
                yield python_declaration(IMPLICIT, ast.unparse(node))


def python_declaration(name: str, source: str) -> Declaration:
    # pytest itself looks for most of these names. The SDK's plugin uses the fixtures that begin with `quorate_`.
    is_hook = name.startswith(("pytest_", "pytestmark", "collect_ignore", "setup_", "teardown_", "quorate_"))
    is_implicit = is_hook or re.search(r"fixture\(.*\b(autouse|name)=", source)
    return Declaration(frozenset({name, IMPLICIT} if is_implicit else {name}), source)


def go_tests(root: Path) -> Tests:
    """Tests with the same name in several packages count as one, because `go test -run` selects them together."""
    sdk = root / "sdks/go"
    data = data_files(root, list(sdk.glob("**/testdata/**/*")))
    packages: dict[Path, list[Declaration]] = {}
    for path in sdk.rglob("*_test.go"):
        packages.setdefault(path.parent, []).extend(go_declarations(path.read_bytes()))

    found: Tests = {}
    for declarations in packages.values():
        for test in {name for it in declarations for name in it.names if name.startswith("Test")} - {"TestMain"}:
            found.setdefault(test, set()).update(used_by(test, data + declarations))
    return found


def go_declarations(source: bytes) -> Iterator[Declaration]:
    file = Parser(Language(tree_sitter_go.language())).parse(source).root_node
    is_external = syntax.text(next(syntax.children(file, "package_clause"))).endswith("_test")
    # A directive such as `//go:build` can change all declarations of its file.
    directives = b"".join(re.findall(rb"^//go:.*\n", source, re.MULTILINE))
    for node in file.named_children:
        if node.type == "import_declaration":
            yield from go_imports(node)
        elif node.type not in ("comment", "package_clause"):
            names = go_names(node, is_external)
            if not names or names & {"TestMain", "init", "_"}:
                names.add(IMPLICIT)
            yield Declaration(frozenset(names), (directives + (node.text or b"")).decode())


def go_imports(node: Node) -> Iterator[Declaration]:
    for alias, path in re.findall(r'([\w.]*) ?"(.*?)"', syntax.text(node).removeprefix("import")):
        name = alias or re.sub(r"/v\d+$", "", path).rpartition("/")[2]
        yield Declaration(frozenset({IMPLICIT if name in ("_", ".") else name}), data=path.encode())


def go_names(node: Node, is_external: bool) -> set[str]:
    """The names by which a declaration is used. `is_external` says that it is outside the package that it tests."""
    names = {syntax.text(it) for it in node.children_by_field_name("name")}
    for spec in syntax.children(node, "var_spec_list", "var_spec", "const_spec", "type_spec", "type_alias"):
        names |= go_names(spec, is_external)
    if node.type != "method_declaration":
        return names

    [method] = names
    names = {f".{method}"}
    # Code outside the tests can call a method that it sees through an interface, so that belongs to its type.
    if method[0].isupper() or not is_external:
        for receiver in syntax.children(node.child_by_field_name("receiver"), "parameter_declaration"):
            names.add(syntax.field(receiver, "type").lstrip("*").partition("[")[0])
    return names
