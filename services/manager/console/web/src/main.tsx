/** Starts the console: one query client, one router. The routes are in `router.tsx`. */

import { QueryClientProvider } from "@tanstack/react-query";
import { RouterProvider } from "@tanstack/react-router";
import { createRoot } from "react-dom/client";
import { whenSignedOut, whenUnconfirmed } from "./api/http";
import { queryClient, router } from "./router";
import { sessionQuery } from "./session";
import "./style.css";
import { showWarningToast } from "./ui/overlays";
import { applyTheme, savedTheme } from "./ui/theme";

applyTheme(savedTheme());

// If the session ends while a page is open, rerun the route guard, which redirects to the sign-in page.
whenSignedOut(() => {
  if (queryClient.getQueryData(sessionQuery.queryKey)) {
    queryClient.setQueryData(sessionQuery.queryKey, null);
    void router.invalidate();
  }
});

whenUnconfirmed((message) =>
  showWarningToast("Not confirmed by all replicas", `${message.charAt(0).toUpperCase()}${message.slice(1)}.`),
);

const root = document.getElementById("root");
if (!root) throw new Error("index.html has no root element");
createRoot(root).render(
  <QueryClientProvider client={queryClient}>
    <RouterProvider router={router} />
  </QueryClientProvider>,
);
