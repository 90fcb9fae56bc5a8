/** Formats times, durations, counts and money in the one way that all pages share, and checks typed numbers. Pure. */

/** Returns a moment in the browser's time zone, such as "Mar 4, 2027, 3:05 PM". */
export const formatTime = (time: string | number, precision: "minutes" | "seconds" = "minutes") =>
  new Date(time).toLocaleString(undefined, {
    dateStyle: "medium",
    timeStyle: precision === "minutes" ? "short" : "medium",
  });

/** Returns the value of a `datetime-local` input for a time, in whole seconds. */
export function localInput(time: string | number): string {
  const date = new Date(time);
  return Number.isNaN(date.getTime())
    ? ""
    : new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

/** Returns the months from now back to `first`, as options. Bills are cut in UTC. */
export function monthsSince(first: string) {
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

export const counted = (count: number, noun: string) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;

export const compact = (value: number) =>
  value.toLocaleString(undefined, { notation: "compact", maximumSignificantDigits: 3 });

export const capitalized = (text: string) => `${text.charAt(0).toUpperCase()}${text.slice(1)}`;

export const MINUTE = 60;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;

/** The units of a duration with their seconds, largest first. */
export const DURATION_UNITS = [
  ["day", DAY],
  ["hour", HOUR],
  ["minute", MINUTE],
  ["second", 1],
] as const;

/** Returns a duration exactly, such as "1 hour 30 minutes". */
export function formatDuration(seconds: number): string {
  let rest = Math.round(seconds);
  const parts: string[] = [];
  for (const [unit, size] of DURATION_UNITS) {
    if (rest >= size) parts.push(counted(Math.floor(rest / size), unit));
    rest %= size;
  }
  return parts.join(" ") || "0 seconds";
}

export type NumberRules = { min?: number | undefined; max?: number | undefined; decimal?: boolean | undefined };

/** Says why `text` is not a valid number, or returns `""`. A comma is refused, because it has two meanings. */
export function numberProblem(text: string, { min = 0, max = Number.MAX_SAFE_INTEGER, decimal }: NumberRules): string {
  if (decimal && !/^\d*\.?\d+$/.test(text)) return "Enter a number such as 1200.5, without a comma.";
  if (!decimal && !/^\d+$/.test(text)) return "Enter a whole number, with digits only.";
  if (Number(text) < min) return `Enter at least ${min}.`;
  return Number(text) > max ? `Enter at most ${max}.` : "";
}

/** The currencies of ISO 4217 that do not have two decimals. The browser's own table differs from the standard. */
const CURRENCIES_BY_DECIMALS = [
  [0, "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF"],
  [3, "BHD IQD JOD KWD LYD OMR TND"],
  [4, "CLF UYW"],
] as const;

const decimalsOf = (currency: string) =>
  CURRENCIES_BY_DECIMALS.find(([, codes]) => codes.split(" ").includes(currency))?.[0] ?? 2;

/** Returns an amount with the decimals of its currency. One that would round to nothing is not shown as free. */
export function formatMoney(amount: number, currency: string): string {
  const decimals = decimalsOf(currency);
  const smallest = 10 ** -decimals;
  if (amount > 0 && amount < smallest / 2) return `< ${formatMoney(smallest, currency)}`;
  return `${amount.toLocaleString(undefined, { minimumFractionDigits: decimals, maximumFractionDigits: decimals })} ${currency}`;
}

/** Returns a unit price, which is often a fraction of a cent. */
export const formatPrice = (price: number, currency: string) =>
  `${price.toLocaleString(undefined, { minimumFractionDigits: decimalsOf(currency), maximumFractionDigits: 8 })} ${currency}`;
