import { readFileSync } from "node:fs";
import { expect, test } from "vitest";
import { forConsole } from "./wording";

test.each([
  ["read the boot log with `roadstead nodepool boot-log workers`", "read the boot log on the pool's page"],
  ["lower config.autoscaling.min_size, or replace it", "lower “Minimum machines”, or replace it"],
  ["accept that with --allow-inconsistent-volumes", "accept that with “Allow inconsistent volumes”"],
  ["`roadstead cluster resume` starts it", "“Resume held work”, under Workloads, starts it"],
  ["its setting confinement.internal_load_balancers", "its setting “Make all load balancers internal”"],
  ["exceeded quota for deleted_clusters: limit 1", "exceeded quota for deleted clusters: limit 1"],
  ["run `roadstead cell replace a` if it is lost", "run `roadstead cell replace a` if it is lost"],
])("%s", (message, expected) => expect(forConsole(message)).toBe(expected));

test("no warning of a restore or a fork names a flag", () => {
  const source = readFileSync(new URL("../../../../../tenant/restore/src/warnings.rs", import.meta.url), "utf8");
  const messages = source.replace(/\\\n\s*/g, "").match(/"[A-Z].*\."/g) ?? [];
  expect(messages.length).toBeGreaterThan(30);
  expect(messages.map(forConsole).filter((message) => / --[a-z]/.test(message))).toEqual([]);
});
