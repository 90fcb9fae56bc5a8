// Follows a support engineer from a customer's email address to the customer's pages, and an operator through a suspension.
// A refused request is an error in the browser's console, which fails the step.

import assert from "node:assert/strict";
import { runArea } from "./area.mjs";
import { accept, apiOf, findCustomer, join } from "./people.mjs";
import { button, card, field, goTo, link, row, settled, submitDialog } from "./steps.mjs";

/** The buttons that only read. */
const READING_BUTTONS = /^(Find$|Copy|Details|Load more|Search|Show)/;

await runArea((area) => {
  const { page, url, checkPage } = area;
  const operatorApi = apiOf(page.context());
  const people = {};

  const assertReadOnly = async (page) => {
    await settled(page);
    assert.deepEqual(await page.locator("main").getByRole("alert").allTextContents(), [], page.url());
    const buttons = await page.locator("main button.button").allTextContents();
    const changes = buttons.map((text) => text.trim()).filter((text) => text && !READING_BUTTONS.test(text));
    assert.deepEqual(changes, [], page.url());
  };

  /** Opens every entry of the side bar and every tab. Returns the titles of the side bar. */
  const tour = async (page) => {
    await page.locator(".sidebar a").first().waitFor();
    const sections = (await page.locator(".sidebar a").allTextContents()).map((title) => title.trim());
    for (const [index] of sections.entries()) {
      await page.locator(".sidebar a").nth(index).click();
      await assertReadOnly(page);
      for (const tab of (await page.locator("main .tabs a").all()).slice(1)) {
        await tab.click();
        await assertReadOnly(page);
      }
    }
    return sections;
  };

  return [
    [
      "the operator invites a support engineer",
      async () => {
        await operatorApi("POST", "/organizations", { name: "acme" });
        people.admin = await join(area, operatorApi, "acme", "ann", "admin");
        await apiOf(people.admin.context)("POST", "/organizations/acme/clusters", { name: "shop" });

        const invited = await operatorApi("POST", "/fleet/operators", { name: "sam@example.com", role: "support" });
        people.support = await accept(area, invited.secret, "sam");
        await page.goto(`${url}/admin/operators`);
        await row(page, "Operators", "sam@example.com").getByText("support", { exact: true }).waitFor();
      },
    ],
    [
      "an email address leads to the clusters, the incidents and the members, and one more click to the bill",
      async () => {
        const { page } = people.support;
        await findCustomer(page, "ann@example.com", "acme");
        await row(page, "Clusters", "shop").waitFor();
        await card(page, "Incidents").waitFor();
        await row(page, "Members", "ann@example.com").waitFor();
        await assertReadOnly(page);
        await link(page, "Bills by month and cluster").click();
        await page.getByText("This month so far").waitFor();
      },
    ],
    [
      "support opens every page of the cluster and the organization, and is offered no object and no change",
      async () => {
        const { page } = people.support;
        await findCustomer(page, "ann@example.com", "acme");
        await link(page, "shop").click();
        await button(page, "Cluster: shop").waitFor();
        const sections = await tour(page);
        assert(sections.includes("Control plane") && !sections.includes("Workloads"), sections.join());
        await page.goto(`${url}/o/acme`);
        await tour(page);
      },
    ],
    [
      "support has the pages of Admin that only read, and one for each cell",
      async () => {
        const { page } = people.support;
        await page.goto(`${url}/admin`);
        assert.deepEqual(await tour(page), ["Overview", "Cells", "Fleet members", "Organizations"]);
        await goTo(page, "Cells");
        await link(page, "cell-1").click();
        await row(page, "Clusters", "shop").getByRole("link", { name: "acme" }).waitFor();
        await assertReadOnly(page);
      },
    ],
    [
      "a suspension asks with numbers, is marked in Admin, and is explained to the members",
      async () => {
        await page.goto(`${url}/admin/cells/cell-1`);
        await row(page, "Clusters", "shop").waitFor();
        await checkPage("cell");
        await findCustomer(page, "ann@example.com", "acme");
        await checkPage("customer");

        await button(page, "Suspend").click();
        await field(page, "Reason").fill("unpaid");
        await button(page.locator(".dialog"), "Suspend").click();
        await page.getByText("This stops the control planes of 1 cluster of organization acme.").waitFor();
        await submitDialog(page, "Confirm");
        await goTo(page, "Organizations");
        await row(page, "Organizations", "acme").getByText("suspended").waitFor();

        await people.admin.page.goto(`${url}/o/acme/members`);
        await people.admin.page.getByText("The organization acme is suspended: unpaid").waitFor();

        await link(page, "acme").click();
        await button(page, "Resume").click();
        await submitDialog(page, "Resume");
        await button(page, "Suspend").waitFor();
      },
    ],
  ];
});
