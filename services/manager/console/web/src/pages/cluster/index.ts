/** The layout of a cluster, and its pages that have routes of their own, bundled into one chunk. */
export { ObjectPage } from "../resources/ObjectPage";
export { ResourceList } from "../resources/ResourceList";
export { ClusterLayout } from "./Layout";
