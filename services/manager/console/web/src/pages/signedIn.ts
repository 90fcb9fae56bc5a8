/** The layouts and the first page shown after signing in, bundled into one chunk. */
export {
  AccountArea,
  AdminArea,
  NoOrganization,
  OrganizationArea,
  OrganizationIndex,
  OrganizationLayout,
} from "./areas";
export { Shell } from "./Shell";
