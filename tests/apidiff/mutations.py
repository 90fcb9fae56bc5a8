"""Walks a schema and a seed object together, and yields every change of one field.

A field that the seed lacks is first added with a valid sample from `values.yaml`, and is then mutated like any
other. Every leaf of the schema is therefore reachable from a small seed.
"""

import re
from dataclasses import dataclass
from functools import cache

REMOVE, DUPLICATE = object(), object()
# One changed field as JSON, two changed fields as JSON, and one changed field as protobuf.
FORMS = ["field", "pair", "protobuf"]
TIME, MICRO_TIME = "2020-01-02T03:04:05Z", "2020-01-02T03:04:05.000006Z"

# Named types that are leaves in JSON, with (class of the change, value) pairs. The first value is the sample.
SCALARS = {
    "Quantity": [
        ("valid", "1"),
        ("valid", "1500m"),
        ("valid", "0.5"),
        ("valid", "1024Mi"),
        ("valid", 2),
        ("valid", "1e3"),
        ("valid", "1.5Gi"),
        ("odd", "0.0001"),
        ("odd", "100m"),
        ("empty", "0"),
        ("empty", ""),
        ("negative", "-1"),
        ("huge", "9999999Ei"),
        ("bad-name", "1GB"),
    ],
    "IntOrString": [
        ("valid", 1),
        ("valid", "http"),
        ("valid", "50%"),
        ("odd", "80"),
        ("empty", 0),
        ("empty", ""),
        ("empty", "0%"),
        ("negative", -1),
        ("huge", 70000),
        ("huge", "101%"),
        ("bad-name", "Bad_Name!"),
    ],
    "Time": [
        ("valid", TIME),
        ("valid", "2019-06-01T12:00:00+02:00"),
        ("odd", MICRO_TIME),
        ("empty", ""),
        ("bad-name", "yesterday"),
    ],
    "MicroTime": [
        ("valid", MICRO_TIME),
        ("valid", "2021-01-01T00:00:00.000000Z"),
        ("odd", TIME),
        ("bad-name", "yesterday"),
    ],
    "RawExtension": [("valid", {"a": 1}), ("empty", {}), ("odd", "text"), ("odd", [1]), ("huge", {"a": "x" * 11000})],
    "JSON": [("valid", "a"), ("valid", 1), ("valid", {"a": 1}), ("empty", {}), ("odd", [1])],
    "FieldsV1": [("valid", {"f:metadata": {}}), ("bad-name", {"x": 1})],
    "JSONSchemaPropsOrBool": [("valid", {"type": "string"}), ("valid", True), ("valid", False), ("empty", {})],
    "JSONSchemaPropsOrArray": [("valid", {"type": "string"}), ("odd", [{"type": "string"}]), ("empty", {})],
    "JSONSchemaPropsOrStringArray": [("valid", ["a"]), ("valid", {"type": "string"})],
    "CustomResourceSubresourceStatus": [("valid", {})],
}
STRINGS = [
    ("empty", ""),
    ("bad-name", "Bad_Name!"),
    ("huge", "a" * 300),
    ("odd", "a" * 64),
    ("odd", "dotted.name"),
    ("odd", "Upper"),
    ("odd", "1digit"),
    ("odd", "../up"),
    ("odd", "/root"),
    ("odd", " spaced "),
    ("odd", "*"),
    ("wrong-type", 7),
]
ADDRESSES = ["192.000.002.010", "::ffff:192.0.2.10", "2001:DB8:0::1", "0.0.0.0", "127.0.0.1", "224.0.0.1", "fe80::1"]
NETWORKS = ["192.0.2.9/24", "192.000.002.000/24", "2001:DB8::/64", "0.0.0.0/0", "192.0.2.1"]
KEYS = ["", "Bad Key!", "a" * 300, "example.com/key", "kubernetes.io/key"]


@dataclass
class Mutation:
    edits: tuple  # (path, value or REMOVE or DUPLICATE), in order. All but the last prepare the change.
    field: str  # Type.field, independent of where the type occurs.
    kind: str  # The class of the change, such as "empty".
    added_parents: int
    form: str = "field"  # One of FORMS.

    @property
    def path(self):
        return show_path(self.edits[-1][0]) if self.edits else ""

    def describe(self):
        markers = {id(REMOVE): "<removed>", id(DUPLICATE): "<first item twice>"}
        return [[show_path(path), markers.get(id(value), value)] for path, value in self.edits]

    def apply(self, document):
        for path, value in self.edits:
            document = edited(document, path, value)
        return document


UNCHANGED = Mutation((), "", "seed", 0)


def combined(first, second):
    """Returns a mutation that makes both changes, or None if one would overwrite the other."""
    # Two fields of an added object share the edit that adds it.
    extra = tuple(edit for edit in second.edits if edit not in first.edits)
    target = first.edits[-1][0]
    if second.edits[-1] not in extra or any(path[: len(target)] == target[: len(path)] for path, _ in extra):
        return None
    return Mutation(
        first.edits + extra, f"{first.field}+{second.field}", f"{first.kind}+{second.kind}", first.added_parents, "pair"
    )


@cache
def show_path(path):
    return "".join(f"[{step}]" if isinstance(step, int) else "." + step for step in path).lstrip(".")


def edited(node, path, value):
    """Returns a copy of `node` with one edit. Only the nodes on the path are copied."""
    if not path:
        return list(node or []) + list(node or [])[:1] if value is DUPLICATE else value
    step, rest = path[0], path[1:]
    if isinstance(step, int):
        copy = list(node or [])
        copy += [None] * (step + 1 - len(copy))
        copy[step] = edited(copy[step], rest, value)
        return copy
    copy = dict(node or {})
    if value is REMOVE and not rest:
        copy.pop(step, None)
    else:
        copy[step] = edited(copy.get(step), rest, value)
    return copy


class Mutator:
    def __init__(self, catalog, values):
        self._resolve = catalog.resolve
        self._values = values

    def mutations(self, schema, document):
        return self._walk(schema, document, (), "", (), 0, ())

    def _listed(self, table, field):
        """Returns the entry of `values.yaml` for Type.field, or else for the field's name alone."""
        entries = self._values[table]
        return entries.get(field, entries.get(field.split(".")[-1]))

    def _choices(self, name, schema, field):
        """Returns the (class, value) pairs of a leaf, or None if the schema is not a leaf."""
        given = [("valid", v) for v in self._listed("fields", field) or []]
        if name in SCALARS:
            return given + SCALARS[name]
        if schema.get("x-kubernetes-int-or-string"):
            return SCALARS["IntOrString"]
        kind = schema.get("type")
        if kind == "boolean":
            return [("valid", True), ("valid", False), ("wrong-type", "true")]
        if kind in ("integer", "number"):
            top = 2**31 - 1 if schema.get("format") == "int32" else 2**63 - 1
            return [g for g in given if not isinstance(g[1], str)] + [
                ("valid", 1),
                ("valid", 5),
                ("empty", 0),
                ("negative", -1),
                ("huge", top),
                ("huge", 70000),
                ("odd", 101),
                ("wrong-type", top + 1),
                ("wrong-type", "1"),
                ("wrong-type", 1.5),
            ]
        if kind != "string":
            return None
        given = [g for g in given if isinstance(g[1], str)]
        if schema.get("format") == "byte":
            return given + [("valid", "dmFsdWU="), ("empty", ""), ("bad-name", "not base64!")]
        if "enum" in schema:
            known = sorted((v for v in schema["enum"] if v), key=lambda v: ("valid", v) not in given)
            return [("valid", v) for v in known] + [
                ("empty", ""),
                ("bad-enum", "Bogus"),
                ("bad-enum", known[0].swapcase()),
            ]
        given = given or [("valid", "sample"), ("valid", "other")]
        if re.fullmatch(r"[\d.]{7,}", given[0][1]):
            given += [("odd", v) for v in ADDRESSES]
        elif re.fullmatch(r"[\d.]+/\d+", given[0][1]):
            given += [("odd", v) for v in NETWORKS]
        return given + STRINGS

    def _sample(self, schema, field):
        name, schema = self._resolve(schema)
        choices = self._choices(name, schema, field)
        if choices:
            return choices[0][1]
        if schema.get("type") == "array":
            return [self._sample(schema["items"], field)]
        if field in self._values["objects"] or name in self._values["objects"]:
            return self._values["objects"].get(field, self._values["objects"].get(name))
        if isinstance(schema.get("additionalProperties"), dict):
            return {self._keys(schema, field)[0]: self._sample(schema["additionalProperties"], field)}
        return {key: self._sample(schema["properties"][key], f"{name}.{key}") for key in schema.get("required", [])}

    def _keys(self, schema, field):
        quantities = self._resolve(schema["additionalProperties"])[0] == "Quantity"
        return self._listed("keys", field) or self._values["keys"]["<resources>" if quantities else "<other>"]

    def _walk(self, schema, value, path, field, before, added_parents, ancestors):
        def change(kind, new, at=path):
            return Mutation(before + ((at, new),), field, kind, added_parents)

        name, schema = self._resolve(schema)
        choices = self._choices(name, schema, field)
        if choices:
            tried = [(type(value), value)]
            for kind, new in choices:
                if (type(new), new) not in tried:
                    tried.append((type(new), new))
                    yield change(kind, new)
        elif schema.get("type") == "array":
            yield from self._list(schema, value, path, field, change)
            for index, item in enumerate(value[:3] if value and isinstance(value[0], dict) else value[:1]):
                yield from self._walk(schema["items"], item, path + (index,), field, before, added_parents, ancestors)
        elif isinstance(schema.get("additionalProperties"), dict):
            inner = schema["additionalProperties"]
            sample = self._sample(inner, field)
            yield change("empty", {})
            yield change("huge", {f"k{n}": sample for n in range(130)})
            for kind, keys in (("valid", self._keys(schema, field)), ("bad-name", KEYS)):
                for key in keys:
                    if key not in value:
                        yield change(kind, sample, path + (key,))
            for key in list(value)[: 3 if isinstance(sample, dict) else 2]:
                yield change("missing", REMOVE, path + (key,))
                yield change("null", None, path + (key,))
                yield from self._walk(inner, value[key], path + (key,), field, before, added_parents, ancestors)
        elif isinstance(value, dict):
            if path and value:
                yield change("empty", {})
            yield change("unknown-field", 1, path + ("noSuchField",))
            if ancestors.count(name) < 3 or not name:
                yield from self._properties(
                    name or field, schema, value, path, before, added_parents, ancestors + (name,)
                )

    def _list(self, schema, value, path, field, change):
        item = self._sample(schema["items"], field)
        yield change("empty", [])
        yield change("null", None, path + (len(value),))
        if value:
            yield change("duplicate", DUPLICATE)
        if item not in value:
            yield change("valid", item, path + (len(value),))
        if len(value) > 1:
            yield change("odd", value[::-1])
            yield change("missing", value[:-1])
        if isinstance(item, str):
            yield change("huge", [f"{item}{n}" for n in range(130)])
        elif isinstance(item, dict):
            first = value[0] if value else item
            yield change("huge", [{**first, "name": f"n{n}"} if "name" in first else first for n in range(70)])

    def _properties(self, name, schema, value, path, before, added_parents, ancestors):
        union = self._values["unions"].get(name, {})
        members = union.get("of") or [
            key for key in schema.get("properties", {}) if key not in union.get("except", [key])
        ]
        for key, inner in schema.get("properties", {}).items():
            field, at = f"{name}.{key}", path + (key,)
            if field in self._values["skip"] or (not path and key in ("apiVersion", "kind")):
                continue
            if value.get(key) is not None:
                yield Mutation(before + ((at, REMOVE),), field, "missing", added_parents)
                yield Mutation(before + ((at, None),), field, "null", added_parents)
                yield from self._walk(inner, value[key], at, field, before, added_parents, ancestors)
                continue
            sample, preparation = self._sample(inner, field), ()
            if key in members:
                preparation = tuple((path + (other,), REMOVE) for other in members if other in value)
                if preparation:
                    yield Mutation(before + ((at, sample),), field, "two-of-union", added_parents)
                if "by" in union:
                    preparation += ((path + (union["by"],), key[0].upper() + key[1:]),)
            for other, needed in (self._values["needs"].get(field) or {}).items():
                preparation += ((path + (other,), needed),)
            addition = before + preparation + ((at, sample),)
            yield Mutation(addition, field, "valid", added_parents)
            leaf = not isinstance(sample, (dict, list))
            if ancestors.count(self._resolve(inner.get("items", inner))[0] or None) == 0:
                yield from self._walk(
                    inner,
                    sample,
                    at,
                    field,
                    before + preparation if leaf else addition,
                    added_parents + (not leaf),
                    ancestors,
                )
