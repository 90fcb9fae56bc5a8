/** An organization's bill for one month: the total and the forecast, and then each cluster with its hours and prices. */

import { useQuery } from "@tanstack/react-query";
import { Fragment } from "react";
import * as calls from "../../api/calls";
import type { BillingStatement } from "../../api/types";
import { useRights } from "../../rights";
import { Card, Empty, Table } from "../../ui/basics";
import { SelectField } from "../../ui/controls";
import { Heading, Loaded, Stat } from "../../ui/layout";
import { useSearchParam } from "../../ui/search";
import { formatMoney, formatPrice } from "../../ui/units";
import { useResource } from "../Resource";
import { BillingCharts } from "./BillingCharts";

/** Returns the months from now back to `first`, as options. Bills are cut in UTC. */
function monthsSince(first: string) {
  const months = [];
  const date = new Date();
  date.setUTCDate(1);
  do {
    months.push({
      value: date.toISOString().slice(0, 7),
      text: date.toLocaleDateString(undefined, { month: "long", year: "numeric", timeZone: "UTC" }),
    });
    date.setUTCMonth(date.getUTCMonth() - 1);
  } while (date.toISOString().slice(0, 7) >= first.slice(0, 7));
  return months;
}

export default function Billing({ path }: { path: string }) {
  const { org } = useRights();
  const created = useQuery({ queryKey: ["organization", org], queryFn: () => calls.organization(org) }).data
    ?.created_at;
  const months = monthsSince(created ?? new Date().toISOString());
  const [chosen, choose] = useSearchParam("month");
  const month = /^\d{4}-\d\d$/.test(chosen) ? chosen : (months[0]?.value ?? "");
  const url = `${path}/statements/${month}`;
  return (
    <>
      <Heading
        title="Bill"
        actions={<SelectField compact label="Month" options={months} value={month} onChange={choose} />}
      />
      <Loaded query={useResource<BillingStatement>(url)} label="the bill">
        {(statement) => (
          <>
            <Totals statement={statement} />
            {statement.lines.length === 0 ? (
              <Empty title="No usage in this month">A cluster's usage appears here within a few minutes.</Empty>
            ) : (
              <>
                <Items url={url} statement={statement} />
                <BillingCharts url={url} statement={statement} />
              </>
            )}
          </>
        )}
      </Loaded>
    </>
  );
}

function Totals({ statement: { total, forecast, currency, clusters = [], lines } }: { statement: BillingStatement }) {
  const [top] = total > 0 ? clusters : [];
  const [largest] = lines.filter((line) => line.cluster_id === top?.cluster_id).sort((a, b) => b.amount - a.amount);
  return (
    <div className="stats">
      <Stat label={forecast == null ? "Total" : "This month so far"} value={formatMoney(total, currency)} />
      {forecast != null && (
        <Stat label="Forecast for the month" value={formatMoney(forecast, currency)}>
          If everything keeps running as it does now.
        </Stat>
      )}
      {top && (
        <Stat label="Costs most" value={top.cluster}>
          {Math.round((100 * top.total) / total)} % of the bill. Its largest item: {largest?.description}.
        </Stat>
      )}
    </div>
  );
}

function Items({ url, statement: { currency, clusters = [], lines } }: { url: string; statement: BillingStatement }) {
  const exports = (
    <span className="hint">
      Export as CSV: <a href={`/api/v1${url}/csv`}>totals</a> or <a href={`/api/v1${url}/csv?hourly=true`}>each hour</a>
    </span>
  );
  return (
    <Card title="By cluster" actions={exports}>
      <Table label="Bill" head={["Item", "Amount", "Usage", "Unit price"]} numbers={["Amount", "Usage", "Unit price"]}>
        {clusters.map(({ cluster, cluster_id, total, forecast }) => (
          <Fragment key={cluster_id}>
            <tr>
              <th scope="row">{cluster}</th>
              <td className="number-cell">
                <strong>{formatMoney(total, currency)}</strong>
              </td>
              <td colSpan={2} className="number-cell quiet-text">
                {forecast != null && `Forecast: ${formatMoney(forecast, currency)}`}
              </td>
            </tr>
            {lines
              .filter((line) => line.cluster_id === cluster_id)
              .sort((a, b) => b.amount - a.amount)
              .map(({ description, usage = 0, unit = "", unit_price = 0, amount }) => (
                <tr key={description} className="sub-row">
                  <td className="wrap">{description}</td>
                  <td className="number-cell">{formatMoney(amount, currency)}</td>
                  <td className="number-cell">
                    {usage > 0 && usage < 0.005
                      ? "< 0.01"
                      : usage.toLocaleString(undefined, { maximumFractionDigits: 2 })}{" "}
                    {unit}
                  </td>
                  <td className="number-cell">
                    {unit_price === 0 ? "Free" : `${formatPrice(unit_price, currency)} per ${unit.replace(/s$/, "")}`}
                  </td>
                </tr>
              ))}
          </Fragment>
        ))}
      </Table>
    </Card>
  );
}
