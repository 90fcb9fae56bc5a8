import { expect, test } from "vitest";
import { formatDuration, formatMoney, formatPrice, numberProblem } from "./units";

test.each([
  [0, "0 seconds"],
  [300, "5 minutes"],
  [5400, "1 hour 30 minutes"],
  [604_801, "7 days 1 second"],
])("the duration of %d seconds", (seconds, expected) => expect(formatDuration(seconds)).toBe(expected));

test("small amounts and prices are not shown as free", () => {
  expect(formatMoney(0, "USD")).toBe("0.00 USD");
  expect(formatMoney(0.001, "USD")).toBe("< 0.01 USD");
  expect(formatPrice(0.00011, "USD")).toBe("0.00011 USD");
});

test.each([
  [42.5, "JPY", "43 JPY"],
  [0.3, "JPY", "< 1 JPY"],
  [43, "EUR", "43.00 EUR"],
  [1.2346, "IQD", "1.235 IQD"],
])("%d %s has the decimals of its currency", (amount, currency, expected) =>
  expect(formatMoney(amount, currency)).toBe(expected));

test.each([
  ["2048", {}, true],
  ["2,048", {}, false],
  ["1.5", {}, false],
  ["1.5", { decimal: true }, true],
  ["1,5", { decimal: true }, false],
  ["0", { min: 1 }, false],
  ["25", { max: 24 }, false],
])("%s with the rules %j", (text, rules, isValid) => expect(numberProblem(text, rules) === "").toBe(isValid));
