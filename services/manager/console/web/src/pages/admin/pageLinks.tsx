/** Links to Admin's pages of one customer and one cell. */

import { Link } from "@tanstack/react-router";

export const CustomerLink = ({ name }: { name: string }) => (
  <Link to="/admin/$" params={{ _splat: `organizations/${name}` }}>
    {name}
  </Link>
);

export const CellLink = ({ name }: { name: string }) => (
  <Link to="/admin/$" params={{ _splat: `cells/${name}` }}>
    {name}
  </Link>
);
