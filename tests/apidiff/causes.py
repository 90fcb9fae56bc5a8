"""Groups the differences that `apidiff.py --out` wrote by their probable cause.

python3 causes.py differences.jsonl [we-accept|we-reject|code|values|object|causes|wording|warnings ...]
"""

import collections
import json
import re
import sys

from compare import ABSENT

VALUE = r'"(?:[^"\\]|\\.)*"'


def tail(path):
    return ".".join(re.sub(r"\[[^\]]*\]", "", path).split(".")[-2:])


def shape(message):
    """Returns a message without its values, and with only the end of its field path."""
    message = re.sub(r"^299 - \"|\\(?=\")", "", message)
    message = re.sub(r"^[\w.\[\]/*-]+(?=[: ])", lambda found: tail(found[0]), message)
    return re.sub(r"-?\d+", "N", re.sub(r"[{\[].*[}\]]", "{}", re.sub(VALUE, "_", message)))[:110]


def first(messages):
    return shape(messages[0]) if messages else "-"


def signatures(case):
    if "verdict" in case:
        found = case["verdict"]
        yield found["side"], f"{found['codes']} {first(found['upstream'])} | {first(found['ours'])}"
    aspect = "values" if "values" in case else "object"
    for path, upstream, ours in sorted(case.get(aspect, []), key=lambda found: "managedFields" in found[0])[:1]:
        where = "managedFields " if "managedFields" in path else ""
        yield (
            aspect,
            where
            + tail(path)
            + (" only ours" if upstream == ABSENT else " only upstream" if ours == ABSENT else " differs"),
        )
    # A different code implies different causes, and those imply different messages. Only the first is reported.
    for aspect in ["warnings"] + ([] if "verdict" in case else ["causes"] if "causes" in case else ["wording"]):
        if aspect in case:
            found = case.get("messages", case[aspect]) if aspect == "causes" else case[aspect]
            yield aspect, f"{first(found['upstream'])} | {first(found['ours'])}"


def short(value, width):
    text = re.sub(r"(.)\1{20,}", r"\1\1\1…", json.dumps(value, ensure_ascii=False))
    return text if len(text) <= width else text[:width] + "…"


def main():
    groups = collections.defaultdict(list)
    with open(sys.argv[1]) as file:
        for case in map(json.loads, file):
            for key in signatures(case):
                groups[key].append(case)
    for aspect in sys.argv[2:] or [
        "we-accept",
        "we-reject",
        "code",
        "values",
        "object",
        "causes",
        "wording",
        "warnings",
    ]:
        found = sorted((cases for (of, _), cases in groups.items() if of == aspect), key=len, reverse=True)
        print(f"== {aspect}: {sum(map(len, found))} cases in {len(found)} groups")
        for cases in found:
            case = min(
                cases, key=lambda c: (c["form"] != "field", c["op"] != "create", len(c["edits"]), len(str(c["edits"])))
            )
            kinds = collections.Counter(c["kind"] for c in cases)
            names = ",".join(kind for kind, _ in kinds.most_common(3)) + (
                f",+{len(kinds) - 3}" if len(kinds) > 3 else ""
            )
            request = case["field"] if case["class"] == "request" else f"{case['seed']} {case['op']} {case['form']}"
            shown = case.get("messages", case["causes"]) if aspect == "causes" else case.get(aspect) or case["verdict"]
            print(
                f"{len(cases):4} {names}: {request} {short(case['edits'] if case['form'] == 'pair' else case['edits'][-1:], 300)}"
            )
            if aspect in ("object", "values"):
                print("      ", short(shown, 300))
            else:
                for side, code in zip(("upstream", "ours"), shown.get("codes", ("", ""))):
                    if shown[side]:
                        print(f"       {side} {code}", short(shown[side], 260))


if __name__ == "__main__":
    main()
