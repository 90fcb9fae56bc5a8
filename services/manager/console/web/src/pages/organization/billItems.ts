/** Adds up the lines of a statement. Amounts of different currencies stay apart. Pure. */

import type { BillingStatement, StatementLine } from "../../api/types";
import { formatMoney } from "../../ui/units";

/** The usage of one thing at one price. `start` and `end` bound the time in which that price applied. */
export type BillItem = Required<
  Pick<StatementLine, "description" | "currency" | "usage" | "unit" | "unit_price" | "amount" | "start" | "end">
> & { key: string; clusters: number };

/** Merges the lines of all clusters. The largest amount is first, and the first line's currency precedes the others. */
export function billItems(lines: readonly StatementLine[]): BillItem[] {
  const items = new Map<string, BillItem>();
  for (const {
    description = "",
    currency = "",
    usage = 0,
    unit = "",
    unit_price = 0,
    amount,
    start,
    end = start,
  } of lines) {
    const key = JSON.stringify([description, currency, unit_price]);
    const sum = items.get(key) ?? { usage: 0, amount: 0, clusters: 0, start, end };
    items.set(key, {
      key,
      description,
      currency,
      unit,
      unit_price,
      usage: sum.usage + usage,
      amount: sum.amount + amount,
      clusters: sum.clusters + 1,
      start: start < sum.start ? start : sum.start,
      end: end > sum.end ? end : sum.end,
    });
  }

  const currencies = [...new Set([...items.values()].map((item) => item.currency))];
  const rank = (item: BillItem) => currencies.indexOf(item.currency);
  return [...items.values()].sort((a, b) => rank(a) - rank(b) || b.amount - a.amount);
}

type Subtotal = { currency?: string | undefined; total: number; forecast?: number | null | undefined };

/** Returns an amount of each subtotal, such as "12.00 EUR and 43 JPY". It is empty if none has that amount. */
export const formatSubtotals = (subtotals: readonly Subtotal[], field: "total" | "forecast") =>
  subtotals.flatMap((one) => (one[field] == null ? [] : formatMoney(one[field], one.currency ?? ""))).join(" and ");

export const formatTotal = (statement: BillingStatement, field: "total" | "forecast" = "total") =>
  formatSubtotals([statement, ...(statement.other_currencies ?? [])], field);
