/** The tabs of an object's page. Each is loaded on its first visit. */

import { type ComponentType, lazy } from "react";
import type { ApiResource } from "../../kube/resources";
import type { AnyObject } from "../../kube/types";

/** `object` is updated by a watch, and has `kind` and `apiVersion`. */
export type ObjectProps = { resource: ApiResource; object: AnyObject };

export type ObjectView = {
  /** The value of the query parameter `view`. */
  slug: string;
  title: string;
  /** The resource types that have the tab. The default is all. */
  resources?: readonly string[];
  /** Hides the tab from users for whom this is false. `can` is false in a view of the past. */
  needs?: (access: {
    can: (verb: string, group: string, resource: string) => boolean;
    mayReadHistory: boolean;
  }) => boolean;
  View: ComponentType<ObjectProps>;
};

export const objectViews: readonly ObjectView[] = [
  { slug: "details", title: "Details", View: lazy(() => import("./Details")) },
  {
    slug: "logs",
    title: "Logs",
    resources: [
      "pods",
      "deployments.apps",
      "statefulsets.apps",
      "daemonsets.apps",
      "replicasets.apps",
      "replicationcontrollers",
      "jobs.batch",
      "cronjobs.batch",
    ],
    needs: ({ can }) => can("get", "", "pods/log"),
    View: lazy(() => import("./Logs")),
  },
  {
    slug: "shell",
    title: "Shell",
    resources: ["pods"],
    needs: ({ can }) => can("create", "", "pods/exec"),
    View: lazy(() => import("./Shell")),
  },
  { slug: "yaml", title: "YAML", View: lazy(() => import("./Yaml")) },
  {
    slug: "history",
    title: "History",
    needs: ({ mayReadHistory }) => mayReadHistory,
    View: lazy(() => import("../history/ObjectHistory")),
  },
];
