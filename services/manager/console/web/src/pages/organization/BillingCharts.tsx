/** Charts of a statement's cost and usage per day. */

import { useQuery } from "@tanstack/react-query";
import { request } from "../../api/http";
import type { BillingStatement, StatementLine } from "../../api/types";
import { Loaded } from "../../ui/layout";
import { Chart } from "../../ui/lazy";
import { compact } from "../../ui/units";

const DAY_SECONDS = 86_400;
/** The manager refuses an hourly statement with more than 50,000 lines, and a month has up to 744 hours. */
const MAX_LINES_FOR_HOURLY = 60;
const meters = [
  ["Active clusters", "control_plane_active_seconds"],
  ["Idle clusters", "control_plane_idle_seconds"],
  ["Hibernated clusters", "control_plane_hibernated_seconds"],
  ["Machines", "machine_seconds"],
  ["Load balancers", "load_balancer_seconds"],
  ["Links", "link_seconds"],
] as const;

const seconds = (time: string) => Date.parse(time) / 1000;

/** `url` is the REST path of `statement`. */
export function BillingCharts({ url, statement }: { url: string; statement: BillingStatement }) {
  const start = seconds(statement.start);
  const pastDays = Math.ceil((seconds(statement.end) - start) / DAY_SECONDS);
  const query = useQuery({
    queryKey: ["resource", url, "days"],
    queryFn: async ({ signal }) => {
      const parameters =
        statement.lines.length <= MAX_LINES_FOR_HOURLY
          ? ["hourly=true"]
          : Array.from({ length: pastDays }, (_, day) => `day=${day + 1}`);
      const pages = [];
      for (const parameter of parameters)
        pages.push((await request<BillingStatement>(`${url}?${parameter}`, { signal })).lines);
      return pages.flat();
    },
    refetchOnWindowFocus: false,
  });
  const first = new Date(statement.start);
  const daysInMonth = new Date(Date.UTC(first.getUTCFullYear(), first.getUTCMonth() + 1, 0)).getUTCDate();
  const times = Array.from({ length: daysInMonth }, (_, day) => start + day * DAY_SECONDS);
  const perDay = (lines: readonly StatementLine[], value: (line: StatementLine) => number) => {
    const sums = times.map((_, day): number | null => (day < pastDays ? 0 : null));
    for (const line of lines) {
      const day = Math.floor((seconds(line.start) - start) / DAY_SECONDS);
      sums[day] = (sums[day] ?? 0) + value(line);
    }
    return sums.slice(0, daysInMonth);
  };
  return (
    <Loaded query={query} label="the charts">
      {(lines) => (
        <div className="grid">
          {[statement, ...(statement.other_currencies ?? [])].map(({ currency }) => (
            <Chart
              key={currency}
              bars
              title={`Cost per day (${currency})`}
              times={times}
              format={compact}
              series={[
                { label: "Cost", values: perDay(lines, (line) => (line.currency === currency ? line.amount : 0)) },
              ]}
            />
          ))}
          <Chart
            title="Usage per day (hours)"
            times={times}
            format={compact}
            series={meters.map(([label, meter]) => ({
              label,
              values: perDay(
                lines.filter((line) => line.meter === meter),
                (line) => line.quantity / 3600,
              ),
            }))}
          />
        </div>
      )}
    </Loaded>
  );
}
