"""Encodes a JSON object as `application/vnd.kubernetes.protobuf`, as a Go client does.

Field numbers come from our own field table. A wrong number there makes upstream read another object than we do,
which shows up as a difference. Like Go, the encoder also writes the zero values of fields that are not pointers.

Not here: decoding. The tester requests JSON responses.
"""

import base64
import json
import struct
from datetime import datetime
from pathlib import Path

MEDIA_TYPE = "application/vnd.kubernetes.protobuf"
_TABLE_DIR = Path(__file__).resolve().parents[2] / "services/api/kinds/data"
_ZERO_VALUES = {"string": "", "bool": False, "int32": 0, "int64": 0}


def _rows(name):
    return [line.split(" ") for line in (_TABLE_DIR / name).read_text().splitlines() if not line.startswith("#")]


def _load_table():
    """Returns {message: [(JSON name, number, type, value if unset)]} and {"group/version/kind": message}."""
    pointers = {(row[0], name) for row in _rows("optional.txt") for name in row[1:]}
    messages, kinds = {}, {}
    for row in _rows("messages.txt"):
        if row[0]:
            message = row[0]
            messages[message] = []
            kinds.update({gvk.lstrip("/"): message for gvk in row[1:] if "/" in gvk})
        elif row[2] != "0":  # apiVersion and kind have the number 0, because they are in the envelope.
            _, name, number, field_type, *flags = row
            zero = {} if "default={}" in flags and field_type[0].isalpha() else _ZERO_VALUES.get(field_type)
            # optional.txt does not cover inline messages, whose names start in lowercase, so any of their fields may be a pointer.
            may_be_pointer = (message, name) in pointers or message.rsplit(".", 1)[1][0].islower()
            messages[message].append((name, int(number), field_type, None if may_be_pointer else zero))
    return messages, kinds


_MESSAGES, _KINDS = _load_table()


def _varint(value):
    value, encoded = value % 2**64, bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes(encoded) + bytes([value])


def _integer(number, value):
    return _varint(number << 3) + _varint(value)


def _delimited(number, content):
    return _varint(number << 3 | 2) + _varint(len(content)) + content


def _field(number, field_type, value):
    if field_type.startswith("[]"):
        return b"".join(_field(number, field_type[2:], item) for item in value)
    if field_type.startswith("{}"):
        return b"".join(
            _delimited(number, _field(1, "string", key) + _field(2, field_type[2:], item))
            for key, item in value.items()
        )
    if field_type in ("bool", "int32", "int64"):
        return _integer(number, value)
    if field_type == "double":
        return _varint(number << 3 | 1) + struct.pack("<d", value)
    return _delimited(number, _content(field_type, value))


def _content(field_type, value):
    """Returns the content of a length-delimited field."""
    schema = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps"
    match field_type, value:
        case "string", str():
            return value.encode()
        case "bytes", str():
            return base64.b64decode(value, validate=True)
        case "quantity", str() | int():
            return _field(1, "string", str(value))
        case "int-or-string", int():
            return _integer(1, 0) + _integer(2, value) + _field(3, "string", "")
        case "int-or-string", str():
            return _integer(1, 1) + _integer(2, 0) + _field(3, "string", value)
        case "time" | "micro-time", str():
            time = datetime.fromisoformat(value)
            return _integer(1, int(time.timestamp())) + _integer(
                2, time.microsecond * 1000 if field_type == "micro-time" else 0
            )
        case "json" | "raw-extension" | "fields-v1", _:
            return _delimited(1, json.dumps(value, separators=(",", ":")).encode())
        case "strings", list():
            return _field(1, "[]string", value)
        case "schema-or-array" | "schema-or-strings", dict():
            return _field(1, schema, value)
        case "schema-or-array", list():
            return _field(2, "[]" + schema, value)
        case "schema-or-strings", list():
            return _field(2, "[]string", value)
        case "schema-or-bool", bool():
            return _integer(1, value)
        case "schema-or-bool", dict():
            return _integer(1, True) + _field(2, schema, value)
        case _, dict() if field_type in _MESSAGES:
            encoded = b""
            for name, number, inner_type, zero in _MESSAGES[field_type]:
                inner = value if name == "-" else zero if value.get(name) is None else value[name]
                if inner is not None:
                    encoded += _field(number, inner_type, inner)
            return encoded
    raise ValueError(f"{value!r} is not a {field_type}")


def encode(document):
    """Returns the request body for an object of a built-in kind."""
    api_version, kind = document["apiVersion"], document["kind"]
    type_meta = _field(1, "string", api_version) + _field(2, "string", kind)
    return b"k8s\0" + _delimited(1, type_meta) + _field(2, _KINDS[f"{api_version}/{kind}"], document)


def can_encode(document):
    """Returns false for custom resources, and for values that protobuf cannot express, such as null in a list."""
    try:
        return bool(encode(document))
    except (KeyError, TypeError, ValueError):
        return False
