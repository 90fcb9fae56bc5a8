import { createElement } from "react";
import { renderToStaticMarkup } from "react-dom/server";
import { expect, test } from "vitest";
import type { PreviewVolume } from "../../api/types";
import { formatTime } from "../../ui/units";
import { NewVolumes } from "./NewVolumes";

const VOLUME = { claim: "a/data", volume_id: "v", provider: "aws", zone: "a", size_bytes: 2 ** 30, is_block: false };
const render = (...volumes: PreviewVolume[]) =>
  renderToStaticMarkup(createElement(NewVolumes, { volumes, currency: "EUR" }));

test("a preview without new volumes has no table", () => {
  expect(render()).toBe("");
});

test("each volume has the time of its data and its cost", () => {
  const time = "2026-01-02T15:00:00Z";
  const earlier = render({ ...VOLUME, snapshot_time: time, hourly_cost: 0.0012 });
  expect(earlier).toContain(formatTime(time, "seconds"));
  expect(earlier).toMatch(/0.0012 EUR/);

  expect(render(VOLUME)).toContain("<td>A new snapshot</td><td>No charge from this fleet</td>");
});

test("a volume has the zone of its copy, and says if its data is not from one moment", () => {
  expect(render(VOLUME)).toContain("<td>a</td>");
  expect(render({ ...VOLUME, target_zone: "b" })).toContain("<td>b</td>");

  expect(render({ ...VOLUME, is_consistent: true })).not.toContain("Not from one moment");
  expect(render({ ...VOLUME, is_consistent: false })).toContain("Not from one moment");
});
