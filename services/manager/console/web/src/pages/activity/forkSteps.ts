/** Lets a fork appear as one operation. Pure. */

import type { Operation } from "../../api/types";

type Summary = Pick<Operation, "kind" | "state" | "created_at">;

/** Leaves out the steps of a cluster's `cluster.fork`. They are stored with it, and have its time. */
export function withoutForkSteps<T extends Summary>(operations: readonly T[]): readonly T[] {
  const fork = operations.find(({ kind }) => kind === "cluster.fork");
  if (!fork) return operations;

  const isStep = (one: T) => one !== fork && one.created_at === fork.created_at;
  // When one step fails the fork, the others go on.
  return operations.filter((one) => !isStep(one) || (one.state === "running" && fork.state !== "running"));
}
