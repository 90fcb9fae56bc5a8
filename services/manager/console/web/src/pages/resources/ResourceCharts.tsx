/** Charts of the CPU and memory of nodes or pods. */

import { bytes } from "../../kube/format";
import { useCan } from "../../kube/hooks";
import { cores, type Sample, useSamples } from "../../kube/metrics";
import { Loaded } from "../../ui/layout";
import { Chart } from "../../ui/lazy";

type Props = { of: "nodes" | "pods"; namespace?: string | undefined; name?: string | undefined };

/** Lines besides the total. More could not be told apart. */
const MAX_LINES = 3;
/** The time axis covers at least this span, so that the first samples do not stretch across it. */
const MIN_SPAN_SECONDS = 120;

/** Without `name`, it shows the total and the heaviest objects. It shows nothing in the past or without permission. */
export function ResourceCharts(props: Props) {
  return useCan(props.namespace)("list", "metrics.k8s.io", props.of) ? <Charts {...props} /> : null;
}

function Charts({ of, namespace, name }: Props) {
  const query = useSamples(of, namespace, name);
  const subject = of === "nodes" ? "Node" : "Pod";
  return (
    <Loaded query={query} label="CPU and memory">
      {(samples) =>
        samples.length > 0 && (
          <div className="grid">
            <Chart title={`${subject} CPU (cores)`} format={cores} {...lines(samples, "cpu")} />
            <Chart title={`${subject} memory`} format={bytes} {...lines(samples, "memory")} />
          </div>
        )
      }
    </Loaded>
  );
}

function lines(samples: readonly Sample[], key: "cpu" | "memory") {
  const times = samples.map(({ time }) => time);
  const latest = samples.at(-1)?.heaviest ?? [];
  const names =
    latest.length < 2
      ? []
      : latest
          .toSorted((a, b) => b[key] - a[key])
          .slice(0, MAX_LINES)
          .map(({ name }) => name);
  const line = (label: string, value: (sample: Sample) => number | undefined) => ({
    label,
    values: [null, ...samples.map((sample) => value(sample) ?? null)],
  });
  return {
    times: [Math.min(Math.min(...times) - 1, Math.max(...times) - MIN_SPAN_SECONDS), ...times],
    series: [
      line(names.length > 0 ? "Total" : "Used", ({ total }) => total[key]),
      ...names.sort().map((name) => line(name, ({ heaviest }) => heaviest.find((one) => one.name === name)?.[key])),
    ],
  };
}
