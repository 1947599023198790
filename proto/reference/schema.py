"""The proto files as protoc reads them, with their comments."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

PACKAGE = ".berth.v1."


@dataclass
class Member:
    """A message's field, or an enum's value."""

    name: str
    comment: str
    type: str = ""
    #: What stands before the type, such as `repeated`.
    label: str = ""


@dataclass
class ProtoType:
    name: str
    file: str
    comment: str
    members: list[Member]
    is_enum: bool = False


@dataclass
class Call:
    service: str
    name: str
    comment: str
    request: Member
    response: Member

    @property
    def full_name(self) -> str:
        return f"{self.service}.{self.name}"


@dataclass
class Element:
    """A descriptor, and its path in the file, under which protoc keeps its comment."""

    proto: Any
    comments: dict[tuple[int, ...], str]
    path: tuple[int, ...] = ()

    @property
    def comment(self) -> str:
        return self.comments.get(self.path, "")

    def children(self, field: str) -> list[Element]:
        number = self.proto.DESCRIPTOR.fields_by_name[field].number
        items = getattr(self.proto, field)
        return [Element(item, self.comments, (*self.path, number, index)) for index, item in enumerate(items)]


def type_name(field: Any) -> str:
    scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    return field.type_name.removeprefix(PACKAGE).lstrip(".") or scalar


def read_field(message: Any, element: Element) -> Member:
    field = element.proto
    member = Member(field.name, element.comment, type_name(field))
    maps = {entry.name: entry for entry in message.nested_type if entry.options.map_entry}
    if entry := maps.get(member.type.rpartition(".")[2]):
        key, value = entry.field
        member.label, member.type = f"map from {type_name(key)} to", type_name(value)
    elif field.label == field.LABEL_REPEATED:
        member.label = "repeated"
    elif field.proto3_optional:
        member.label = "optional"
    elif field.HasField("oneof_index"):
        member.label = f"oneof `{message.oneof_decl[field.oneof_index].name}`:"
    if field.options.deprecated:
        member.label = f"deprecated {member.label}".strip()
    return member


class Schema:
    def __init__(self, directory: Path) -> None:
        self.types: dict[str, ProtoType] = {}
        self.calls: list[Call] = []
        self.file_comments: dict[str, str] = {}
        self.service_comments: dict[str, str] = {}
        sources = sorted(map(str, directory.glob("berth/v1/*.proto")))
        with tempfile.NamedTemporaryFile() as output:
            protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{directory}", "--include_source_info", f"-o{output.name}"]
            if subprocess.run([*protoc, *sources], check=False).returncode != 0:
                sys.exit("error: the proto files do not compile")
            files = FileDescriptorSet.FromString(output.read()).file
        for file in files:
            comments = {tuple(at.path): " ".join(at.leading_comments.split()) for at in file.source_code_info.location}
            root, name = Element(file, comments), Path(file.name).stem
            self.file_comments[name] = comments[(file.SYNTAX_FIELD_NUMBER,)]
            self._read_types(root, name, "")
            for service in root.children("service"):
                self._read_service(service)

    def _read_types(self, parent: Element, file: str, prefix: str) -> None:
        for message in parent.children("nested_type" if prefix else "message_type"):
            if message.proto.options.map_entry:
                continue
            name = prefix + message.proto.name
            fields = [read_field(message.proto, field) for field in message.children("field")]
            self.types[name] = ProtoType(name, file, message.comment, fields)
            self._read_types(message, file, f"{name}.")
        for enum in parent.children("enum_type"):
            name = prefix + enum.proto.name
            values = [Member(value.proto.name, value.comment) for value in enum.children("value")]
            self.types[name] = ProtoType(name, file, enum.comment, values, is_enum=True)

    def _read_service(self, service: Element) -> None:
        self.service_comments[service.proto.name] = service.comment
        for method in service.children("method"):
            rpc = method.proto
            request = Member("", "", rpc.input_type.removeprefix(PACKAGE), "stream of" if rpc.client_streaming else "")
            response = Member("", "", rpc.output_type.removeprefix(PACKAGE), "stream of" if rpc.server_streaming else "")
            self.calls.append(Call(service.proto.name, rpc.name, method.comment, request, response))

    def reachable(self, roots: Iterable[str]) -> dict[str, ProtoType]:
        """These types and all that they contain, in the order of the files."""
        found, pending = set(), list(roots)
        while pending:
            name = pending.pop()
            if name in self.types and name not in found:
                found.add(name)
                pending += [member.type for member in self.types[name].members]
        return {name: item for name, item in self.types.items() if name in found}
