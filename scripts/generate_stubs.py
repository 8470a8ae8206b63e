"""Generates the Python stubs below a folder, such as the repository: `python generate_stubs.py .`.

Runs in an environment with the group `stubs`, whose protobuf is the lower bound in pyproject.toml:
generated code refuses a runtime older than itself.
"""

import shutil
import sys
import tempfile
from importlib.resources import files
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc

PROTO = Path(__file__).resolve().parent.parent / "proto"
PLUGINS = Path(sys.prefix) / "bin"


def generate(target: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        arguments = [
            "protoc",
            f"--proto_path={PROTO}",
            f"--proto_path={files('grpc_tools') / '_proto'}",
            f"--plugin={PLUGINS / 'protoc-gen-mypy'}",
            f"--plugin={PLUGINS / 'protoc-gen-mypy_grpc'}",
            *(f"--{kind}_out={scratch}" for kind in ("python", "grpc_python", "mypy", "mypy_grpc")),
            f"--descriptor_set_out={scratch}/descriptors",
            "--include_source_info",
            "--mypy_opt=quiet",
            "--mypy_grpc_opt=quiet",
            *sorted(str(path) for path in (PROTO / "cacheservice").rglob("*.proto")),
        ]
        if protoc.main(arguments):
            raise SystemExit("protoc failed")
        shutil.copytree(Path(scratch) / "cacheservice", target, dirs_exist_ok=True)
        # So that users of the wheel can import it in their own proto files.
        shutil.copy(PROTO / "cacheservice/v1/options.proto", target / "v1")
        (target / "v1/comments.binpb").write_bytes(comments_in(Path(scratch, "descriptors").read_bytes()))


def generate_conformance(root: Path) -> None:
    """Generates the messages of clients/conformance/responses at the same path below `root`."""
    sources = sorted(str(path) for path in (PROTO.parent / "clients/conformance/responses").glob("*.proto"))
    includes = [f"--proto_path={each}" for each in (PROTO, PROTO.parent, files("grpc_tools") / "_proto")]
    if protoc.main(["protoc", *includes, f"--python_out={root}", f"--pyi_out={root}", *sources]):
        raise SystemExit("protoc failed")


def comments_in(descriptors: bytes) -> bytes:
    """Reduces a FileDescriptorSet to its comments, which the stubs lack and reflection serves."""
    comments = FileDescriptorSet()
    for file in FileDescriptorSet.FromString(descriptors).file:
        kept = comments.file.add(name=file.name).source_code_info.location
        kept.extend(each for each in file.source_code_info.location if each.leading_comments)
    return comments.SerializeToString()


if __name__ == "__main__":
    root = Path(sys.argv[1])
    generate(root / "cacheservice")
    generate_conformance(root)
