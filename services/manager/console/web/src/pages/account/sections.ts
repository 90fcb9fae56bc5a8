/** The sections of the user's own area. */

import { lazy } from "react";
import type { Identity } from "../../api/types";
import type { Section } from "../navigation";

export const accountSections: readonly Section<Identity>[] = [
  {
    title: "Account",
    icon: "user",
    pages: [{ path: "", title: "Account", keywords: "password", Page: lazy(() => import("./Profile")) }],
  },
  {
    title: "Security",
    icon: "shield",
    // Someone who uses single sign-on has no account here.
    pages: [
      {
        path: "security",
        title: "Account security",
        keywords: "second factor sessions",
        needs: ({ user }) => Boolean(user),
        Page: lazy(() => import("./Security")),
      },
    ],
  },
];
