// Tests the sidebar, the command palette and deep links.

import { HOSTILE, runArea } from "./area.mjs";
import { button, row } from "./steps.mjs";

await runArea(({ page, apply, open, sidebar, inNarrowWindow, checkPage }) => [
  [
    "the palette finds an object from outside its cluster",
    async () => {
      apply({ apiVersion: "v1", kind: "ConfigMap", metadata: { name: "12345", annotations: { note: HOSTILE } } });
      await page.keyboard.press("Control+k");
      await page.getByRole("combobox", { name: "Search" }).fill("12345");
      await page.getByRole("option", { name: "12345" }).waitFor();
      await checkPage("palette");
      await page.keyboard.press("Enter");
      await page.getByRole("heading", { name: "12345" }).waitFor();
    },
  ],
  [
    "a link keeps the filter",
    async () => {
      await open("/resources/configmaps?q=12345");
      await row(page, "ConfigMaps", "12345").waitFor();
      await row(page, "ConfigMaps", "kube-root-ca.crt").first().waitFor({ state: "detached" });
    },
  ],
  [
    "the sidebar opens in a narrow window",
    () =>
      inNarrowWindow(async () => {
        await sidebar("Networking");
        await row(page, "Services", "kubernetes").waitFor();
        await button(page, "Menu").click();
        await checkPage("sidebar");
      }),
  ],
]);
