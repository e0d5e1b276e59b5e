"""The wire: messages, fields, enum values, methods and reasons of errors are still there and mean the same."""

import re
import shlex
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import grpc_tools
from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

from caller import SCHEMA, read_schema
from version import ROOT, Finding, Version, records

PROTO_DIRECTORY = "kv-proto/proto"
ERROR_TABLE = "kv-proto/src/errors.rs"

# In the directory of a release.
REASONS = "reasons"


def check(_: Version) -> Iterator[Finding]:
    now = facts(compile_schema(ROOT))
    for release, file in records(SCHEMA):
        schema = read_schema(file)
        then = facts(schema)
        for package in sorted({proto.package for proto in schema.file if is_served(proto.package)}):
            changed = [name for name in then if name.startswith(f"{package}.") and now.get(name) != then[name]]
            faults = [f"{name} was {then[name]}, is {now.get(name, 'gone')}" for name in changed]
            yield f"{release}: schema of {package}", faults
    known = reasons(ROOT)
    for release, file in records(REASONS):
        yield (
            f"{release}: error reasons",
            [f"{line} is gone" for line in file.read_text().splitlines() if line not in known],
        )


def record(version: Version, release: Path) -> None:
    """Reads the sources from the release's commit."""
    with tempfile.TemporaryDirectory(prefix="kv-compat-") as tree:
        extract = f"git archive {release.name} {PROTO_DIRECTORY} {ERROR_TABLE} | tar --extract -C {shlex.quote(tree)}"
        version.run(extract).check_returncode()
        (release / SCHEMA).write_bytes(compile_schema(Path(tree)).SerializeToString())
        (release / REASONS).write_text("\n".join(reasons(Path(tree))) + "\n")


def compile_schema(tree: Path) -> FileDescriptorSet:
    proto, well_known = tree / PROTO_DIRECTORY, Path(grpc_tools.__file__).parent / "_proto"
    files = [str(file) for file in sorted(proto.rglob("*.proto"))]
    with tempfile.NamedTemporaryFile() as output:
        arguments = [f"-I{proto}", f"-I{well_known}", "--include_imports", f"--descriptor_set_out={output.name}"]
        if protoc.main(["protoc", *arguments, *files]) != 0:
            raise RuntimeError(f"{proto} does not compile")
        return read_schema(Path(output.name))


def is_served(package: str) -> bool:
    """Whether the package is kv's own or part of the etcd API, and not an imported one."""
    return not package.startswith("google.")


def facts(schema: FileDescriptorSet) -> dict[str, str]:
    """The properties of the schema that programs rely on, by full name."""
    found = {}
    for file in schema.file:
        if is_served(file.package):
            for service in file.service:
                for method in service.method:
                    streams = f"streaming {method.client_streaming:d}{method.server_streaming:d}"
                    what = f"from {method.input_type} to {method.output_type}, {streams}"
                    found[f"{file.package}.{service.name}.{method.name}"] = what
            found |= facts_of_types(file.package, file.message_type, file.enum_type)
    return found


def facts_of_types(
    scope: str, messages: Iterable[DescriptorProto], enums: Iterable[EnumDescriptorProto]
) -> dict[str, str]:
    found = {f"{scope}.{enum.name}.{value.name}": f"value {value.number}" for enum in enums for value in enum.value}
    for message in messages:
        name = f"{scope}.{message.name}"
        found[name] = "a message"
        for field in message.field:
            label, kind = FieldDescriptorProto.Label.Name(field.label), FieldDescriptorProto.Type.Name(field.type)
            choice = f" of {message.oneof_decl[field.oneof_index].name}" if field.HasField("oneof_index") else ""
            found[f"{name}.{field.name}"] = f"field {field.number}{choice}: {label} {kind} {field.type_name}".rstrip()
        found |= facts_of_types(name, message.nested_type, message.enum_type)
    return found


def reasons(tree: Path) -> list[str]:
    """Each reason of the error table, and its gRPC code and the outcome of a write that fails with it."""
    text = (tree / ERROR_TABLE).read_text()
    found = set(re.findall(r'"([A-Z]+(?:_[A-Z]+)*)"', text))
    for code, reason, outcome in re.findall(r'=>\s+(\w+),\s+"([A-Z_]+)",\s+(\w+),', text):
        found.add(f"{reason} with code {code} and outcome {outcome}")
    return sorted(found)
