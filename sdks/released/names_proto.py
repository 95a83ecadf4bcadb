"""The services, methods, HTTP routes, messages, fields and enum values that clients use."""

import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pb2 as pb
from google.protobuf import descriptor_pool, message_factory

from releases import Failure
from shapes import Names, Shape

# Only nodes use these packages. Feature levels and the upgrade tests guard them.
PRIVATE = ("quorate/internal/", "quorate/catalog/")


def read(root: Path) -> Names:
    files = compile_files(root / "proto")
    pool = descriptor_pool.DescriptorPool()
    for file in files:
        pool.Add(file)
    names: Names = {}
    for file in files:
        if file.package in ("google.protobuf", "google.api"):
            continue
        add_types(names, file.package, file.message_type, file.enum_type)
        for service in file.service:
            names[f"service {file.package}.{service.name}"] = Shape()
            for method in service.method:
                request = "stream " * method.client_streaming + method.input_type[1:]
                response = "stream " * method.server_streaming + method.output_type[1:]
                shape = Shape(f"{request} -> {response}", offers=routes(pool, method))
                names[f"RPC {file.package}.{service.name}.{method.name}"] = shape
    return names


def compile_files(directory: Path) -> list[pb.FileDescriptorProto]:
    paths = sorted(str(path.relative_to(directory)) for path in directory.rglob("*.proto"))
    with tempfile.NamedTemporaryFile() as output:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports", f"-o{output.name}"]
        protoc += [path for path in paths if not path.startswith(PRIVATE)]
        done = subprocess.run(protoc, cwd=directory, capture_output=True, text=True, check=False)
        if done.returncode:
            raise Failure(f"The files in {directory} don't compile:\n{done.stderr}")
        return list(pb.FileDescriptorSet.FromString(output.read()).file)


def add_types(
    names: Names, scope: str, messages: Iterable[pb.DescriptorProto], enums: Iterable[pb.EnumDescriptorProto]
) -> None:
    for enum in enums:
        names[f"enum {scope}.{enum.name}"] = Shape()
        for value in enum.value:
            names[f"value {scope}.{enum.name}.{value.name}"] = Shape(str(value.number))
    for message in messages:
        path = f"{scope}.{message.name}"
        names[f"message {path}"] = Shape()
        for field in message.field:
            names[f"field {path}.{field.name}"] = Shape(declaration(message, field))
        add_types(names, path, message.nested_type, message.enum_type)


def declaration(message: pb.DescriptorProto, field: pb.FieldDescriptorProto) -> str:
    """Includes `optional` and `oneof`, which keep the wire format, but change the generated code."""
    text = field.type_name[1:] or pb.FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    if field.label == field.LABEL_REPEATED:
        text = f"repeated {text}"
    elif field.proto3_optional:
        text = f"optional {text}"
    elif field.HasField("oneof_index"):
        text = f"oneof {message.oneof_decl[field.oneof_index].name}: {text}"
    return f"{text} {field.json_name} = {field.number}"


def routes(pool: descriptor_pool.DescriptorPool, method: pb.MethodDescriptorProto) -> frozenset[str]:
    # Only the pool's own class for options knows the extension.
    extension: Any = pool.FindExtensionByName("google.api.http")
    options = message_factory.GetMessageClass(extension.containing_type).FromString(method.options.SerializeToString())
    first = options.Extensions[extension]
    found = set()
    for rule in (first, *first.additional_bindings):
        if verb := rule.WhichOneof("pattern"):
            parts = [f" with {it} `{getattr(rule, it)}`" for it in ("body", "response_body") if getattr(rule, it, "")]
            found.add(f"the route {verb.upper()} {getattr(rule, verb)}{''.join(parts)}")
    return frozenset(found)
