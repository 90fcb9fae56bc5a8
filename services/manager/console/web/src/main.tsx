/** Starts the console: one query client, one router. The routes are in `router.tsx`. */

import { QueryClientProvider } from "@tanstack/react-query";
import { RouterProvider } from "@tanstack/react-router";
import { createRoot } from "react-dom/client";
import { connection } from "./api/connection";
import { whenSignedOut, whenUnconfirmed } from "./api/http";
import { returnFromIssuer } from "./pages/auth/linkedAccount";
import { ConnectionBanner } from "./pages/ConnectionBanner";
import { queryClient, router } from "./router";
import { sessionQuery } from "./session";
import "./style.css";
import { hasDrafts } from "./ui/drafts";
import { showWarningToast } from "./ui/overlays";
import { applyTheme, savedTheme } from "./ui/theme";

applyTheme(savedTheme());
returnFromIssuer();

connection.start();
connection.onRecovery(() => void queryClient.invalidateQueries({ predicate: ({ state }) => state.status === "error" }));

// If the session ends, a page with input stays. For any other, the route guard redirects to the sign-in page.
whenSignedOut(() => {
  if (!queryClient.getQueryData(sessionQuery.queryKey)) return;
  const hasInput = hasDrafts();
  connection.setSignedOut(hasInput);
  if (!hasInput) {
    queryClient.setQueryData(sessionQuery.queryKey, null);
    void router.invalidate();
  }
});

whenUnconfirmed((message) =>
  showWarningToast("Not confirmed everywhere", `${message.charAt(0).toUpperCase()}${message.slice(1)}.`),
);

const root = document.getElementById("root");
if (!root) throw new Error("index.html has no root element");
createRoot(root).render(
  <QueryClientProvider client={queryClient}>
    <ConnectionBanner />
    <RouterProvider router={router} />
  </QueryClientProvider>,
);
