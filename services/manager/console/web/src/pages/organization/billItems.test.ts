import { expect, test } from "vitest";
import type { StatementLine } from "../../api/types";
import { billItems, formatSubtotals } from "./billItems";

const line = (description: string, usage: number, unit_price: number, currency = "EUR") =>
  ({ description, usage, unit_price, currency, amount: usage * unit_price, start: "" }) as StatementLine;

test("200 clusters make one item for each price and currency, with the largest first", () => {
  const clusters = Array.from({ length: 200 }, () => line("Control plane", 2, 1));
  const lines = [line("Machines", 10, 5), ...clusters, line("Machines", 1, 7), line("Machines", 1000, 5, "JPY")];
  expect(billItems(lines).map((item) => [item.description, item.usage, item.amount, item.currency].join(" "))).toEqual([
    "Control plane 400 400 EUR",
    "Machines 10 50 EUR",
    "Machines 1 7 EUR",
    "Machines 1000 5000 JPY",
  ]);
});

test("amounts of two currencies are listed, not added", () => {
  const subtotals = [
    { currency: "EUR", total: 12 },
    { currency: "JPY", total: 43 },
  ];
  expect(formatSubtotals(subtotals, "total")).toBe("12.00 EUR and 43 JPY");
  expect(formatSubtotals(subtotals, "forecast")).toBe("");
});
