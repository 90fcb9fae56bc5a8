"""The kinds that upstream's server serves, and their schemas from its OpenAPI v3 documents."""

from dataclasses import dataclass


@dataclass
class Resource:
    prefix: str
    plural: str
    namespaced: bool
    verbs: list

    def collection(self, namespace):
        return (
            f"{self.prefix}/namespaces/{namespace}/{self.plural}" if self.namespaced else f"{self.prefix}/{self.plural}"
        )


def prefix_of(api_version):
    return ("/apis/" if "/" in api_version else "/api/") + api_version


class Catalog:
    def __init__(self, upstream):
        self._upstream = upstream
        self._resources, self._roots, self._schemas, self._loaded = {}, {}, {}, set()

    def _load(self, api_version):
        if api_version in self._loaded:
            return
        prefix = prefix_of(api_version)
        for found in self._upstream.get(prefix)["resources"]:
            if "/" not in found["name"]:
                self._resources[api_version, found["kind"]] = Resource(
                    prefix, found["name"], found["namespaced"], found["verbs"]
                )
        for name, schema in self._upstream.get("/openapi/v3" + prefix)["components"]["schemas"].items():
            self._schemas[name] = schema
            for gvk in schema.get("x-kubernetes-group-version-kind", []):
                self._roots[f"{gvk['group']}/{gvk['version']}".lstrip("/"), gvk["kind"]] = name
        self._loaded.add(api_version)

    def resource(self, document):
        self._load(document["apiVersion"])
        return self._resources[document["apiVersion"], document["kind"]]

    def root(self, document):
        self._load(document["apiVersion"])
        return {"$ref": self._roots[document["apiVersion"], document["kind"]]}

    def resolve(self, schema):
        """Returns the short name ("" for an inline type) and the definition of the type that `schema` refers to."""
        reference = schema.get("$ref") or next(iter(schema.get("allOf", [])), {}).get("$ref")
        if not reference:
            return "", schema
        name = reference.rsplit("/", 1)[-1]
        return name.rsplit(".", 1)[-1], self._schemas[name]

    def creatable(self):
        """Returns every (apiVersion, kind) that can be created."""
        groups = self._upstream.get("/apis")["groups"]
        for api_version in ["v1"] + [v["groupVersion"] for g in groups for v in g["versions"]]:
            self._load(api_version)
        return {key for key, resource in self._resources.items() if "create" in resource.verbs}
