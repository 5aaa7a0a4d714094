"""Writes the JSON Schemas in proto/schemas, from the tables that the parsers use.

python -m tests.documents.wire            (make proto)
python -m tests.documents.wire --check    (make check) fails if they or decentra/pb are stale
"""

import json
import sys
from inspect import cleandoc
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_args

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc
from pydantic.json_schema import GenerateJsonSchema

from decentra.averaging import frames
from decentra.config import Manifest
from decentra.config.formats import CURRENT_FORMAT, protocol_number
from decentra.gossip import messages as gossip
from decentra.pb import averaging_pb2
from decentra.protocol import log, serialization
from decentra.protocol.auth.credentials import (
    Admission,
    Certificate,
    Command,
    Join,
    Ownership,
    Token,
)
from decentra.protocol.messages import Hello
from decentra.protocol.requests import SwarmReport
from decentra.storage.contacts import Contact

PROTO = Path(__file__).parents[2] / "proto"
OMITTED_AT_DEFAULT = "x-omitted-at-default"

# The classes that each file describes, by their tags.
FILES: dict[str, dict[str, type]] = {
    "log": serialization.classes_by_tag(*get_args(log.Entry)),
    "messages": {
        **frames.PEER_MESSAGES_BY_TAG,
        **frames.SERVICE_MESSAGES_BY_TAG,
        **frames.UPLOADS_BY_TAG,
        **gossip.INTRODUCTIONS,
        **gossip.REQUESTS,
        **gossip.ANSWERS,
        "swarm-report": SwarmReport,
        "contact": Contact,
    },
    "statements": {
        **serialization.classes_by_tag(Certificate, Admission, Join, Hello, Ownership, Command),
        "token": Token,
        "manifest": Manifest,
    },
}


class WireSchema(GenerateJsonSchema):
    """Keeps the docstrings of dataclasses, and describes bytes as they are sent."""

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False

    def dataclass_schema(self, schema: Any) -> dict[str, Any]:
        return super().dataclass_schema(schema) | {"description": cleandoc(schema["cls"].__doc__)}

    def dataclass_field_schema(self, schema: Any) -> dict[str, Any]:
        described = super().dataclass_field_schema(schema)
        if schema.get("serialization_exclude_if"):
            return described | {OMITTED_AT_DEFAULT: True}
        return described

    def model_schema(self, schema: Any) -> dict[str, Any]:
        described = super().model_schema(schema)
        described.pop("additionalProperties", None)  # only the organiser's own files are strict
        return described

    def bytes_schema(self, schema: Any) -> dict[str, Any]:
        return {
            "type": "string",
            "contentEncoding": "base16",
            "minLength": 2 * schema.get("min_length", 0),
            "maxLength": 2 * schema["max_length"],
        }


def render_schema(classes: dict[str, type]) -> str:
    by_tag = {}
    definitions = {}
    for tag, cls in classes.items():
        schema = serialization.json_schema(cls, WireSchema)
        (by_tag[tag],) = schema["prefixItems"]
        definitions |= schema["$defs"]
    document = {
        "$schema": WireSchema.schema_dialect,
        "$comment": "'make proto' writes this file. It validates objects of the form {tag: body}.",
        "x-protocol-version": protocol_number(CURRENT_FORMAT),
        "type": "object",
        "properties": by_tag,
        "additionalProperties": False,
        "$defs": dict(sorted(definitions.items())),
    }
    return json.dumps(document, indent=1) + "\n"


def is_generated_code_current() -> bool:
    """Compares descriptors, since each version of protoc writes other Python."""
    with TemporaryDirectory() as folder:
        output = Path(folder) / "descriptors"
        if protoc.main(["protoc", f"-I{PROTO}", f"-o{output}", averaging_pb2.DESCRIPTOR.name]):
            return False
        (compiled,) = FileDescriptorSet.FromString(output.read_bytes()).file
    for message in compiled.message_type:
        for field in message.field:
            field.ClearField("json_name")
    return compiled == FileDescriptorProto.FromString(averaging_pb2.DESCRIPTOR.serialized_pb)


def main() -> None:
    stale = [] if is_generated_code_current() else ["decentra/pb"]
    for name, classes in FILES.items():
        path = PROTO / "schemas" / f"{name}.json"
        text = render_schema(classes)
        if "--check" not in sys.argv:
            path.write_text(text)
        elif not path.exists() or path.read_text() != text:
            stale.append(f"proto/schemas/{path.name}")
    if stale:
        raise SystemExit(f"out of date: {', '.join(stale)}; run 'make proto'")


if __name__ == "__main__":
    main()
