"""Compares two responses to one request. Each aspect is counted separately:

verdict   the HTTP status code
object    the returned object, if both servers accept the request
values    the same without managedFields, and with null equal to absent
causes    the fields and types of the causes, if both servers reject the request
messages  the error messages, if both servers reject the request
wording   the same without quoted objects and diffs, which upstream prints from its internal Go types
warnings  the Warning headers, if the verdicts agree
"""

import json
import re
import time

from mutations import show_path

ASPECTS = ["verdict", "object", "values", "causes", "messages", "wording", "warnings"]
ABSENT = "<absent>"
_YEAR = time.gmtime().tm_year
# Values that differ between runs. The seeds' own times (2019 to 2021) and UIDs (eight leading zeros) do not match.
VOLATILE = [
    (re.compile(pattern), placeholder)
    for pattern, placeholder in [
        (r"(?!0{8})[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<uid>"),
        (rf"({_YEAR}|{_YEAR + 1})-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?Z?", "<now>"),
        (r"(kube-api-access-|generated-)[a-z0-9]{5}", r"\1<random>"),
        (r"0x[0-9a-f]{8,}", "<pointer>"),
        (r"Key: /registry/", "Key: /"),  # Upstream's dry runs omit the prefix.
        (r"10\.96\.0\.0/\d+", "<service range>"),
        (r"kubernetes\.default\.svc\.cluster\.local", "kubernetes.default.svc"),
        (r'("(?:resourceVersion|continue|token)": ?")[^"]+', r"\1<opaque>"),
    ]
]
# Fields that the server allocates unless the request sets them.
ALLOCATED = re.compile(r"spec\.(clusterIPs?(\[\d\])?|ports\[\d+\]\.nodePort|healthCheckNodePort)")
# Fields that depend on the client's identity.
IDENTITY_FIELDS = {
    "CertificateSigningRequest": re.compile(r"spec\.(username|groups|extra|uid)"),
    "SelfSubjectReview": re.compile(r"status\.userInfo"),
    "SelfSubjectRulesReview": re.compile(r"status\.(resourceRules|nonResourceRules)"),
    "SelfSubjectAccessReview": re.compile(r"status\.reason"),
    "TokenRequest": re.compile(r"status\.expirationTimestamp"),
}
# Upstream makes these checks only when it stores or allocates, so its dry runs cannot be compared.
NOT_IN_DRY_RUNS = re.compile(
    r"provided port is (not in the valid range|already allocated)|resourceVersion should not be set"
    r"|Non-matching dry-run options"
)


def mask_volatile(text):
    for pattern, placeholder in VOLATILE:
        text = pattern.sub(placeholder, text)
    return text


def parsed(response):
    text = mask_volatile(response.text)
    try:
        document = json.loads(text)
    except ValueError:
        return {"message": text}
    if not isinstance(document, dict):
        return {"message": text}
    metadata = document.get("metadata")
    if isinstance(metadata, dict) and "managedFields" in metadata:
        # The controllers' entries depend on timing.
        metadata["managedFields"] = {
            "/".join(filter(None, (e.get("manager"), e.get("operation"), e.get("subresource")))): e
            for e in metadata["managedFields"]
            if e.get("manager", "").startswith("apidiff")
        }
    return document


def differences(upstream, ours, path=()):
    """Yields (path, upstream's value, our value) for every difference between two documents."""
    if upstream == ours:
        return
    if isinstance(upstream, dict) and isinstance(ours, dict):
        for key in sorted(upstream.keys() | ours.keys()):
            yield from differences(upstream.get(key, ABSENT), ours.get(key, ABSENT), path + (key,))
    elif isinstance(upstream, list) and isinstance(ours, list) and len(upstream) == len(ours):
        for index, (one, other) in enumerate(zip(upstream, ours)):
            yield from differences(one, other, path + (index,))
    else:
        yield path, upstream, ours


def _at(document, path):
    try:
        for step in path:
            document = document[step]
        return document
    except (LookupError, TypeError):
        return None


def _object_differences(upstream, ours, sent, ignore):
    identity_fields = IDENTITY_FIELDS.get(upstream.get("kind"))
    for path, one, other in differences(upstream, ours):
        shown = show_path(path)
        if ignore and ignore.match(shown) or identity_fields and identity_fields.match(shown):
            continue
        both = ABSENT not in (one, other)
        if both and ALLOCATED.fullmatch(shown) and _at(sent, path) not in (one, other):
            continue
        if both and shown == "metadata.name" and not _at(sent, path):
            continue
        yield [shown, one, other]


def _causes(status):
    return (status.get("details") or {}).get("causes") or []


def _one_sided(upstream, ours):
    upstream, ours = set(upstream), set(ours)
    return {"upstream": sorted(upstream - ours), "ours": sorted(ours - upstream)} if upstream != ours else None


def _messages(status):
    """Returns the messages of a Status. Compare them as a set, because upstream's order follows Go's maps."""
    causes = _causes(status)
    if status.get("reason") == "Invalid" and causes:
        return [f"{cause.get('field', '')}: {cause.get('message', '')}" for cause in causes]
    return [str(status.get("message", ""))]


def compare(upstream_response, our_response, sent=None, ignore=None):
    """Returns {aspect: the difference, or None} for the aspects that apply to these responses."""
    upstream, ours = parsed(upstream_response), parsed(our_response)
    aspects = {"verdict": None}
    if upstream_response.code != our_response.code:
        side = "code" if upstream_response.ok == our_response.ok else "we-accept" if our_response.ok else "we-reject"
        aspects["verdict"] = {
            "side": side,
            "codes": [upstream_response.code, our_response.code],
            "upstream": [] if upstream_response.ok else _messages(upstream),
            "ours": [] if our_response.ok else _messages(ours),
        }
    if upstream_response.ok != our_response.ok:
        return aspects
    if upstream_response.ok:
        aspects["object"] = list(_object_differences(upstream, ours, sent, ignore)) or None
    else:
        aspects["causes"] = _one_sided(
            *([f"{c.get('field', '')} {c.get('reason', '')}" for c in _causes(s)] for s in (upstream, ours))
        )
        aspects["messages"] = _one_sided(_messages(upstream), _messages(ours))
    aspects["warnings"] = _one_sided(
        map(mask_volatile, upstream_response.warnings), map(mask_volatile, our_response.warnings)
    )
    return aspects


def without_baseline(aspects, baseline):
    """Removes the differences that the unchanged seed already has, so that they are counted once."""
    if aspects.get("object") and baseline.get("object"):
        known = {path for path, _, _ in baseline["object"]}
        aspects["object"] = [d for d in aspects["object"] if d[0] not in known] or None
    if aspects.get("warnings") and baseline.get("warnings"):
        aspects["warnings"] = _one_sided(
            *(set(aspects["warnings"][side]) - set(baseline["warnings"][side]) for side in ("upstream", "ours"))
        )
    return aspects


def reason_not_counted(aspects, limits):
    """Returns why a case is left out of the figures, or None. `limits` is the content of `limits.yaml`."""
    verdict = aspects["verdict"]
    for found in filter(None, (verdict, aspects.get("messages"))):
        if any(NOT_IN_DRY_RUNS.search(message) for message in found["upstream"] + found["ours"]):
            return "upstream skips the check in a dry run"
    if verdict and verdict["codes"][0] == 500:
        return "upstream returns 500"
    if (
        verdict
        and verdict["side"] == "we-reject"
        and all(any(re.search(limit["message"], message) for limit in limits) for message in verdict["ours"])
    ):
        return "documented limit"
    return None


def with_lenient_aspects(aspects):
    """Adds the aspects `values` and `wording`."""
    if "object" in aspects:
        aspects["values"] = [
            [path, upstream, ours]
            for path, upstream, ours in aspects["object"] or []
            if "managedFields" not in path and not (upstream is None and ours in (ABSENT, []))
        ] or None
    if "messages" in aspects:
        aspects["wording"] = aspects["messages"] and _one_sided(
            *(
                [re.sub(r"[{\[][\"{}\]].*[}\]]", "{}", message.split("\n")[0]) for message in aspects["messages"][side]]
                for side in ("upstream", "ours")
            )
        )
    return aspects
