/** The cluster pages, bundled into one chunk that loads on the first visit. */
export { Events } from "./Events";
export { History } from "./History";
export { ClusterLayout } from "./Layout";
export { Nodes } from "./Nodes";
export { Overview } from "./Overview";
export { Placement } from "./Placement";
export { PodPage } from "./PodPage";
export { Usage } from "./Usage";
export { Workloads } from "./Workloads";
