import { readFileSync } from "node:fs";
import { expect, test } from "vitest";
import { describe as describeError } from "../../api/http";
import type { PreviewVolume, RestorePreview } from "../../api/types";
import { CONSENT_FLAGS, type ConsentFlag } from "../../api/wording";
import { type PreviewOutcome, previewedPoint, relevantConsents } from "./previews";

const VOLUME = { claim: "a/data", volume_id: "v", provider: "aws", zone: "a", size_bytes: 1, is_block: false };
const EARLIER: PreviewVolume = { ...VOLUME, snapshot_id: "s" };
const POINT = { revision: 7, time: "2026-01-02T15:00:00Z" };
const EMPTY = { point: POINT, written: 0, deleted: 0, rbac_withheld: 0, lost_volumes: 0, warnings: [] };

const preview = (fields: Partial<RestorePreview> = {}): RestorePreview => ({ ...EMPTY, ...fields });
const failure = (status: number, detail: string) => describeError(status, JSON.stringify({ detail }));
const source = (file: string) =>
  readFileSync(new URL(`../../../../../../tenant/restore/src/${file}`, import.meta.url), "utf8");

test.each<[string, string, PreviewOutcome, string]>([
  ["the previewed revision of the latest state", "latest", preview(), "7"],
  ["that revision with earlier snapshots", "latest", preview({ volumes: [EARLIER] }), "7"],
  ["the latest state with new snapshots", "latest", preview({ volumes: [VOLUME] }), "latest"],
  ["the latest state without a preview", "latest", failure(504, "timed out"), "latest"],
  ["any other point as it is", "before:9", preview(), "before:9"],
])("a fork has %s", (_, requested, outcome, expected) => expect(previewedPoint(requested, outcome)).toBe(expected));

test.each<[string, ConsentFlag]>([
  ["JobSuspended", "run_jobs"],
  ["VolumeNotShared", "share_volumes"],
  ["VolumeNotFromOneMoment", "allow_inconsistent_volumes"],
  ["NewerSnapshotsSkipped", "allow_inconsistent_volumes"],
])("the planner's warning %s offers %s", (reason, flag) => {
  const warnings = [{ reason, category: "data", message: "", count: 1, objects: [] }];
  expect(relevantConsents(preview({ warnings }), true)).toEqual([flag]);
  expect(source("warnings.rs")).toContain(`    ${reason},`);
});

test.each<[string, PreviewOutcome, readonly ConsentFlag[]]>([
  ["a plan that holds nothing back", preview({ volumes: [EARLIER, EARLIER] }), []],
  ["a lost volume", preview({ lost_volumes: 1 }), ["replace_lost_volumes"]],
  ["one new snapshot", preview({ volumes: [VOLUME] }), []],
  ["two new snapshots", preview({ volumes: [VOLUME, VOLUME] }), ["allow_inconsistent_volumes"]],
  ["a refusal with a flag", failure(409, "with --allow-inconsistent-volumes"), ["allow_inconsistent_volumes"]],
  ["another refusal", failure(409, "these claims have no snapshot"), []],
  ["a preview that failed", failure(504, "timed out"), CONSENT_FLAGS],
])("the flags that matter for %s", (_, outcome, expected) => {
  expect(relevantConsents(outcome, true)).toEqual(expected);
  expect(relevantConsents(outcome, false)).toEqual(expected.filter((flag) => flag !== "share_volumes"));
});

test("the planner's refusal of separate snapshots names its flag", () => {
  expect(source("review/snapshot_sets.rs")).toContain("--allow-inconsistent-volumes");
});
