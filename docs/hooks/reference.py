"""MkDocs hook that generates the reference pages from docstrings, proto files and the command line."""

import html
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path

import typer
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
)
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from cacheservice import client, testing
from cacheservice.cli.main import app

ROOT = Path(__file__).resolve().parents[2]
_PUBLIC_PROTOS = ("cache", "collections", "explain", "topics", "cluster", "admin")
_RANKED_AFTER_GUIDES = "---\nsearch: {boost: 0.05}\n---\n"
_PYTHON_PAGES = {
    "client": ("Client", ["client.Client"]),
    "sync-client": ("SyncClient", [f"client.{name}" for name in client.__all__ if name.startswith("Sync")]),
    "types": (
        "Collections, codecs and results",
        [
            *(f"client.{name}" for name in client.__all__ if not name.startswith(("Sync", "Client"))),
            "client.export.Batch",
            "client.export.Column",
            "client.cached.decorator.Cached",
            "client.loading.write_behind.WriteBehind",
        ],
    ),
    "errors": ("Exceptions", ["errors"]),
    "adapters": (
        "Framework adapters",
        [
            "contrib.django.CacheServiceCache",
            "contrib.dogpile.CacheServiceBackend",
            "contrib.sqlalchemy.SessionCache",
            "contrib.fastapi.ResponseCache",
            "contrib.grpc.CacheInterceptor",
            "contrib.grpc.AsyncCacheInterceptor",
        ],
    ),
    "testing": ("Test clusters", [f"testing.{name}" for name in (*testing.__all__, "fixtures")]),
}
"""The title and the documented objects of each page."""


def on_files(files: Files, config: MkDocsConfig) -> None:
    def add(name: str, blocks: Iterable[str]) -> None:
        content = _RANKED_AFTER_GUIDES + "\n\n".join(blocks)
        files.append(File.generated(config, f"reference/{name}.md", content=content))

    add("commands", _commands())
    for name, (title, objects) in _PYTHON_PAGES.items():
        add(f"python/{name}", [f"# {title}", *(f"::: cacheservice.{path}" for path in objects)])
    protos = _compile_protos()
    links = {
        f".{file.package}.{item.name}": f"[{item.name}]({name}.md#{item.name.lower()})"
        for name, file in protos.items()
        for item in (*file.message_type, *file.enum_type)
    }
    for name, file in protos.items():
        add(f"proto/{name}", _proto_page(file, links))


def _commands() -> Iterator[str]:
    yield "# Command reference"
    yield "The `--help` of each command. [Command line](../guides/command-line.md) has examples."
    for name, command in sorted(typer.main.get_command(app).commands.items()):
        context = typer.Context(command, info_name=f"cacheservice {name}", terminal_width=86)
        yield f"## {name}\n\n```text\n{command.get_help(context)}\n```"


def _compile_protos() -> dict[str, FileDescriptorProto]:
    """Returns the descriptors of the public proto files, with the comments that generated stubs lack."""
    command = [Path(sys.executable).with_name("buf"), "build", "--as-file-descriptor-set", "--output", "-"]
    compiled = FileDescriptorSet.FromString(subprocess.check_output(command, cwd=ROOT))
    return {name: file for file in compiled.file if (name := Path(file.name).stem) in _PUBLIC_PROTOS}


def _proto_page(file: FileDescriptorProto, links: dict[str, str]) -> Iterator[str]:
    # A path alternates field numbers and indexes. Methods, fields and values are field 2.
    comments = {
        tuple(place.path): _markdown(place.leading_comments + place.trailing_comments)
        for place in file.source_code_info.location
    }

    def section(name: str, path: tuple[int, int], members: list[str]) -> Iterator[str]:
        yield f"### {name}\n\n{comments[path]}"
        for index, member in enumerate(members):
            yield f"- {member}<br>\n{textwrap.indent(comments[*path, 2, index], '    ')}"

    yield f"# {Path(file.name).name}"
    yield f"Package `{file.package}`. [Source](../../../proto/{file.name})."
    yield comments[(file.SYNTAX_FIELD_NUMBER,)]
    yield "## Services"
    for index, service in enumerate(file.service):
        methods = [
            f"**`{method.name}`** ({'stream ' * method.client_streaming}{links[method.input_type]}) "
            f"returns {'stream ' * method.server_streaming}{links[method.output_type]}"
            for method in service.method
        ]
        yield from section(service.name, (file.SERVICE_FIELD_NUMBER, index), methods)
    yield "## Messages and enums"
    for index, message in enumerate(file.message_type):
        fields = [
            f"**`{field.name}`** = {field.number}: {_field_type(field, message, links)}"
            for field in message.field
        ]
        yield from section(message.name, (file.MESSAGE_TYPE_FIELD_NUMBER, index), fields)
    for index, enum in enumerate(file.enum_type):
        values = [f"**`{value.name}`** = {value.number}" for value in enum.value]
        yield from section(enum.name, (file.ENUM_TYPE_FIELD_NUMBER, index), values)


def _field_type(field: FieldDescriptorProto, message: DescriptorProto, links: dict[str, str]) -> str:
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{entry.name}"):
            return "map from " + " to ".join(_field_type(part, entry, links) for part in entry.field)
    scalar = field.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = links.get(field.type_name) or field.type_name.lstrip(".") or scalar
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name}, in oneof `{message.oneof_decl[field.oneof_index].name}`"
    return f"repeated {name}" if field.label == field.LABEL_REPEATED else name


def _markdown(comment: str) -> str:
    """Converts a proto comment, whose lists are indented and follow their paragraph directly."""
    text = "\n".join(line.strip() for line in re.sub(r"(?m)^ {2,}(?=- |\d\. )", "\n", comment).splitlines())
    return html.escape(text, quote=False)
