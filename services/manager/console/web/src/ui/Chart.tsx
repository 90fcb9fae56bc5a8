/** A time series chart, built on uPlot. Import it from `lazy.tsx`. */

import { useEffect, useEffectEvent, useRef, useState } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { bytes } from "../kube/format";
import { onThemeChange } from "./theme";
import { formatTime } from "./units";

type Props = {
  title: string;
  /** Seconds since 1970, ascending. */
  times: readonly number[];
  /** At most six, with one value per time. Null is a gap. A `dashed` series is a limit. */
  series: readonly { label: string; values: readonly (number | null)[]; dashed?: boolean }[];
  /** Formats a value with its unit, in about eight characters. */
  format: (value: number) => string;
  bars?: boolean;
};

const HEIGHT = 150;
/** Steps of an axis of bytes. Decimal steps would give labels such as 191 MiB. */
const BINARY_STEPS = Array.from({ length: 60 }, (_, exponent) => 2 ** exponent);
const DAY_SECONDS = 86_400;

function timeLabel(seconds: number, stepSeconds: number): string {
  const date = new Date(seconds * 1000);
  if (stepSeconds >= DAY_SECONDS) return date.toLocaleDateString(undefined, { month: "short", day: "numeric" });
  return date.toLocaleTimeString(undefined, { timeStyle: stepSeconds < 60 ? "medium" : "short", hourCycle: "h23" });
}

/** Returns the indexes of the values between two gaps. No line shows them, so they need a dot. */
function isolated({ data }: uPlot, series: number): number[] {
  const values = Array.from<number | null | undefined>(data[series] ?? []);
  return values.flatMap((value, index) =>
    value != null && values[index - 1] == null && values[index + 1] == null ? [index] : [],
  );
}

export default function Chart({ title, times, series, format, bars }: Props) {
  const figure = useRef<HTMLElement>(null);
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(undefined);
  const [hovered, setHovered] = useState<number | null>(null);
  const create = useEffectEvent((frame: HTMLElement, parent: HTMLElement) => {
    // A canvas cannot use CSS variables, so the colors are read from elements on every draw.
    const axis = {
      stroke: () => getComputedStyle(parent).color,
      font: "11px system-ui, sans-serif",
      ticks: { show: false },
    };
    const color = (index: number) => getComputedStyle(frame.querySelectorAll(".swatch")[index] ?? parent).color;
    const tint = (index: number) =>
      color(index)
        .replace("rgb(", "rgba(")
        .replace(")", bars ? ", 0.6)" : ", 0.1)");
    const options: uPlot.Options = {
      width: parent.clientWidth,
      height: HEIGHT,
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      scales: { y: { range: (_plot, _min, max) => [0, max > 0 ? max * 1.1 : 1] } },
      axes: [
        {
          ...axis,
          size: 26,
          gap: 8,
          space: 60,
          grid: { show: false },
          values: (_plot, ticks, _axis, _space, step) => ticks.map((tick) => timeLabel(tick, step)),
        },
        {
          ...axis,
          size: 64,
          grid: { stroke: () => getComputedStyle(frame).borderTopColor, width: 1 },
          values: (_plot, ticks) => ticks.map(format),
          ...(format === bytes && { incrs: BINARY_STEPS }),
        },
      ],
      series: [
        {},
        ...series.map(({ dashed }, index) => ({
          stroke: () => color(index),
          width: 1.5,
          ...(dashed
            ? { dash: [6, 4], points: { show: false } }
            : { fill: () => tint(index), points: { show: false, filter: isolated, fill: () => color(index) } }),
          ...(bars &&
            !dashed &&
            uPlot.paths.bars && { paths: uPlot.paths.bars({ size: [0.7, 32] }), points: { show: false } }),
        })),
      ],
      hooks: { setCursor: [({ cursor }) => setHovered(cursor.idx ?? null)] },
    };
    return new uPlot(options, [[], ...series.map(() => [])], parent);
  });
  const shape = JSON.stringify([bars, series.map(({ label, dashed }) => [label, dashed])]);
  useEffect(() => {
    const parent = host.current;
    if (!figure.current || !parent) return;
    const created = create(figure.current, parent);
    plot.current = created;
    const resizes = new ResizeObserver(() => created.setSize({ width: parent.clientWidth, height: HEIGHT }));
    resizes.observe(parent);
    const unsubscribe = onThemeChange(() => created.redraw(false));
    return () => {
      unsubscribe();
      resizes.disconnect();
      created.destroy();
    };
  }, [shape]);
  useEffect(
    () => plot.current?.setData([[...times], ...series.map(({ values }) => [...values])]),
    [times, series, shape],
  );
  const text = (value: number | null | undefined) => (value === null || value === undefined ? "–" : format(value));
  const peaks = series.map(
    ({ label, values }) => `${label}: at most ${format(Math.max(0, ...values.map((value) => value ?? 0)))}`,
  );
  const hoveredTime = hovered === null ? undefined : times[hovered];
  return (
    <figure className="chart" ref={figure} aria-label={title}>
      <figcaption>
        {title}
        {hoveredTime !== undefined && <span className="hint">{formatTime(hoveredTime * 1000, "seconds")}</span>}
      </figcaption>
      <div className="plot" ref={host} role="img" aria-label={peaks.join(", ") || "No data"} />
      <ul className="legend">
        {series.map(({ label, values }) => (
          <li key={label}>
            <span className="swatch" /> {label}{" "}
            <strong>{text(hovered === null ? values.findLast((value) => value !== null) : values[hovered])}</strong>
          </li>
        ))}
      </ul>
    </figure>
  );
}
