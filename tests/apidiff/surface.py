"""Compares two new clusters: discovery, OpenAPI, default objects and metric names. `broken` compares the events
and statuses that their controllers write for the workloads of `broken.yaml`.

    python3 surface.py OURS.kubeconfig UPSTREAM.kubeconfig [discovery|openapi|defaults|metrics|broken ...]
"""

import collections
import json
import re
import sys
import time

from apidiff import load
from catalog import Catalog
from causes import short
from compare import differences, mask_volatile
from mutations import show_path
from server import Request, Server


def report(title, upstream, ours, shown=3):
    """Prints the differences between two dictionaries, whose keys are names."""
    both = upstream.keys() & ours.keys()
    differing = sorted(name for name in both if upstream[name] != ours[name])
    print(
        f"== {title}: upstream {len(upstream)}, ours {len(ours)}, identical {len(both) - len(differing)}, differing {len(differing)}"
    )
    for side, names in (("upstream", upstream.keys() - both), ("ours", ours.keys() - both)):
        if names:
            print(f"only {side} ({len(names)}):", " ".join(sorted(names)))
    groups = collections.defaultdict(list)
    for name in differing:
        for path, one, other in differences(upstream[name], ours[name]):
            groups[str(path[-1:])].append(
                f"{name} {show_path(path)}: upstream {short(one, 200)} ours {short(other, 200)}"
            )
    for lines in sorted(groups.values(), key=len, reverse=True)[:40]:
        for line in lines[:shown]:
            print(f"  [{len(lines)}]", line)


def discovery(upstream, ours):
    def plain(server):
        versions = ["/api/v1"] + [
            "/apis/" + v["groupVersion"] for g in server.get("/apis")["groups"] for v in g["versions"]
        ]
        return {f"{version}/{r['name']}": r for version in versions for r in server.get(version)["resources"]}

    def aggregated(server):
        accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
        return {
            f"{g['metadata'].get('name', '')}/{v['version']}/{r['resource']}": r
            for root in ("/api", "/apis")
            for g in server.get(root, Accept=accept)["items"]
            for v in g["versions"]
            for r in v["resources"]
        }

    report("resources", plain(upstream), plain(ours))
    report("aggregated discovery", aggregated(upstream), aggregated(ours))
    report(
        "order of groups",
        *({"order": " ".join(g["name"].split(".")[0] for g in s.get("/apis")["groups"])} for s in (upstream, ours)),
    )
    report(
        "root paths",
        *({path: 1 for path in s.get("/")["paths"] if "/poststarthook/" not in path} for s in (upstream, ours)),
    )
    report("version", upstream.get("/version"), ours.get("/version"))


def normalized(node):
    """Returns a part of an OpenAPI document without descriptions, and with sorted lists."""
    if isinstance(node, dict):
        return {
            key: normalized(value) for key, value in node.items() if key != "description" or not isinstance(value, str)
        }
    if isinstance(node, list):
        return sorted(map(normalized, node), key=lambda item: json.dumps(item, sort_keys=True))
    return node


def openapi(upstream, ours):
    def version_3(server):
        paths, schemas = {}, {}
        index = server.get("/openapi/v3")["paths"]
        for entry in index.values():
            document = server.get(entry["serverRelativeURL"])
            paths.update(document.get("paths") or {})
            schemas.update(document.get("components", {}).get("schemas", {}))
        return {"documents": dict.fromkeys(index, 1), "paths": paths, "schemas": schemas}

    for version, documents, parts in (
        ("v2", [s.get("/openapi/v2") for s in (upstream, ours)], ("definitions", "paths")),
        ("v3", [version_3(s) for s in (upstream, ours)], ("documents", "schemas", "paths")),
    ):
        for part in parts:
            report(f"openapi {version} {part}", *(normalized(document[part]) for document in documents))


def defaults(upstream, ours):
    def content(item):
        metadata = item.pop("metadata")
        item.update({key: metadata[key] for key in ("labels", "annotations", "finalizers") if key in metadata})
        if isinstance(item.get("rules"), list):  # Compare permissions regardless of their grouping.
            item["rules"] = {
                f"{verb} {group}/{resource}/{name}": 1
                for rule in item["rules"]
                for verb in rule["verbs"]
                for group in rule.get("apiGroups", ["url"])
                for name in rule.get("resourceNames", [""])
                for resource in rule.get("resources", rule.get("nonResourceURLs"))
            }
        return json.loads(mask_volatile(re.sub(r"-----BEGIN[^\"]*", "<pem>", json.dumps(item))))

    def named(server, path):
        return {
            f"{i['metadata'].get('namespace', '')}/{i['metadata']['name']}".lstrip("/"): content(i)
            for i in server.get(path)["items"]
        }

    catalog = Catalog(upstream)
    for api_version, kind in sorted(catalog.creatable()):
        resource = catalog.resource({"apiVersion": api_version, "kind": kind})
        if "list" in resource.verbs and kind != "Event":
            found = [named(server, f"{resource.prefix}/{resource.plural}") for server in (upstream, ours)]
            if any(found):
                report(kind, *found)


def metrics(upstream, ours):
    def families(server):
        text = server.send(Request("GET", "/metrics", headers={"Accept": "text/plain"})).text
        found = {name: {"type": kind} for name, kind in re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE)}
        for name, labels in re.findall(r"^(\w+?)(?:_count)?\{(.*)\} ", text, re.MULTILINE):
            if name in found:
                found[name]["labels"] = " ".join(sorted(set(re.findall(r'(\w+)="', labels)) - {"quantile"}))
        return found, re.findall(r"^# HELP (\S+) \[STABLE\]", text, re.MULTILINE)

    (expected, stable), (actual, _) = families(upstream), families(ours)
    report("metrics", expected, actual, shown=20)
    print(f"stable: {len(stable)}, missing:", " ".join(name for name in stable if name not in actual))


def broken(upstream, ours, seconds=75):
    catalog, objects = Catalog(upstream), load("broken.yaml")["objects"]
    for document in objects:
        for server in (upstream, ours):
            response = server.send(
                Request(
                    "POST",
                    catalog.resource(document).collection(document["metadata"].get("namespace", "broken")),
                    document,
                )
            )
            if not response.ok:
                print("not created:", response.text[:300])
        if document["kind"] in ("Namespace", "ResourceQuota"):
            time.sleep(3)
    time.sleep(seconds)

    def plain(text):
        return re.sub(r"(-[bcdfghj-np-tv-z2-9]{5,10}|-\d{8})+\b", "-*", mask_volatile(text))

    def observations(server):
        found = collections.defaultdict(set)
        for event in server.get("/api/v1/events")["items"]:
            about = event["involvedObject"]
            if about.get("namespace", about["name"]).startswith("broken"):
                found[plain(f"{about['kind']}/{about['name']}")].add(
                    plain(f"event {event['type']} {event['reason']}: {event.get('message')}")
                )
        for document in objects:
            path = catalog.resource(document).collection(document["metadata"].get("namespace", "broken"))
            response = server.send(Request("GET", f"{path}/{document['metadata']['name']}"))
            status, lines = (
                response.json().get("status") if response.ok else {"gone": True},
                found[f"{document['kind']}/{document['metadata']['name']}"],
            )
            for c in (status or {}).pop("conditions", None) or []:
                lines.add(plain(f"condition {c['type']}={c['status']} {c.get('reason')}: {c.get('message')}"))
            if status:
                lines.add(plain("status " + json.dumps(status, sort_keys=True)))
        return found

    expected, actual = observations(upstream), observations(ours)
    for server in (upstream, ours):  # This APIService would break discovery for later tests.
        server.send(Request("DELETE", "/apis/apiregistration.k8s.io/v1/apiservices/v1.broken.example.com"))
    print(
        f"== broken: upstream writes {sum(map(len, expected.values()))} events and statuses, and we write {sum(len(expected[n] & actual[n]) for n in list(expected))} of them"
    )
    for name in sorted(expected.keys() | actual.keys()):
        for side, lines in (("upstream", expected[name] - actual[name]), ("ours ", actual[name] - expected[name])):
            for line in sorted(lines):
                print(f"{name} {side} {line[:400]}")


if __name__ == "__main__":
    parts = {part.__name__: part for part in (discovery, openapi, defaults, metrics, broken)}
    for chosen in sys.argv[3:] or parts:
        parts[chosen](Server(sys.argv[2]), Server(sys.argv[1]))
