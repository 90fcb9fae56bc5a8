/** The first pages shown after signing in, bundled into one chunk. */
export { Clusters } from "./Clusters";
export { OrganizationLayout, Shell } from "./Shell";
