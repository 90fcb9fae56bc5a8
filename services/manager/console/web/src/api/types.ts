/**
 * Types of the REST API. `npm run generate` derives them from `docs/reference/openapi.json`.
 *
 * Not here: Kubernetes objects (`kube/types.ts`).
 */

import type { Page_Cluster } from "./generated/schemas";

export type * from "./generated/schemas";

/** One page of a list. OpenAPI has no generics, so the document has one schema per item type. */
export type Page<T> = Omit<Page_Cluster, "items"> & { items: T[] };
