// Tests that five common tasks each take at most five clicks from a cluster's overview, and that changes which destroy
// something say so first. The user is an admin of the organization.

import assert from "node:assert/strict";
import { join as joinPath } from "node:path";
import { runArea } from "./area.mjs";
import { apiOf, join, mailedInvitation, shopObjects } from "./people.mjs";
import {
  answerDiscard,
  button,
  card,
  checkbox,
  choose,
  dialogClosed,
  field,
  link,
  listItem,
  row,
  settled,
  submitDialog,
  textBlock,
  toggle,
} from "./steps.mjs";

const MAX_CLICKS = 5;
const CLUSTER = "/organizations/demo/clusters/demo";

await runArea((area) => {
  const { url, apply, kubectl, kubectlWith, directory } = area;
  let page, api, member, expectResponse;
  const open = (path) => page.goto(`${url}/o/demo/clusters/demo${path}`);
  const consequences = () => page.getByRole("list", { name: "What will happen" });
  /** Starts on the overview, and counts the clicks that the browser gets. */
  const task = (steps) => async () => {
    await open("");
    await card(page, "Applications").waitFor();
    await settled(page);
    await page.evaluate(() => {
      globalThis.clicks = 0;
      addEventListener("pointerdown", () => globalThis.clicks++, { capture: true });
    });
    await steps();
    const clicks = await page.evaluate(() => globalThis.clicks);
    assert(clicks > 0 && clicks <= MAX_CLICKS, `${clicks} clicks`);
  };
  return [
    [
      "the organization has an application, prices and people",
      async () => {
        const operatorApi = apiOf(area.page.context());
        apply(...shopObjects());
        await operatorApi("PATCH", "/fleet/prices", { control_plane_active_hour: 3600 });
        await operatorApi("POST", `${CLUSTER}/nodepools`, { name: "workers", size: 0 });
        const admin = await join(area, operatorApi, "demo", "ann", "admin");
        page = admin.page;
        expectResponse = admin.expectResponse;
        api = apiOf(admin.context);
        member = await join(area, api, "demo", "bob", "developer");
        await area.page.goto("about:blank");
      },
    ],
    [
      "the overview shows the application with its address",
      async () => {
        await open("");
        await row(page, "Applications", "shop").getByText("shop.web.svc:8080").waitFor();
      },
    ],
    [
      "turn on autoscaling",
      task(async () => {
        await link(card(page, "Capacity"), "workers").click();
        await button(page, "Edit Scaling").click();
        await toggle(page, "Autoscaling").click();
        await field(page, "Maximum machines").fill("4");
        await submitDialog(page, "Save");
        await card(page, "Machines").getByText("autoscaled from 0 to 4").waitFor();
      }),
    ],
    [
      "an empty maximum is refused, and a switch turns autoscaling off",
      async () => {
        await button(page, "Edit Scaling").click();
        await field(page, "Maximum machines").fill("");
        await button(page, "Save").click();
        await page.locator(".dialog :invalid").first().waitFor({ state: "attached" });

        await field(page, "Minimum machines").fill("5");
        await field(page, "Maximum machines").fill("2");
        expectResponse(422, "/dry-runs");
        await button(page, "Save").click();
        await page.getByRole("alert").getByText("Check the field “Maximum machines”.").waitFor();
        assert.equal(await page.getByText("must be at least the minimum number of machines").count(), 1);
        assert.equal((await api("GET", `${CLUSTER}/nodepools/workers`)).config.autoscaling.max_size, 4);
        await toggle(page, "Autoscaling").click();
        await submitDialog(page, "Save");
        assert.equal((await api("GET", `${CLUSTER}/nodepools/workers`)).config.autoscaling ?? null, null);
      },
    ],
    [
      "give a colleague one namespace",
      task(async () => {
        await button(page, "Share").click();
        await field(page, "Person").click();
        await page.getByRole("option", { name: "bob@example.com" }).click();
        await checkbox(page, "web").click();
        await submitDialog(page, "Share");
        const { items } = await api("GET", `${CLUSTER}/access-entries`);
        assert.deepEqual(
          items.find(({ name }) => name === "bob"),
          { name: "bob", principal: "bob@example.com", policy: "edit", namespaces: ["web"] },
        );
      }),
    ],
    [
      "connect kubectl, as that colleague",
      async () => {
        const admin = page;
        page = member.page;
        await task(async () => {
          await button(page, "Connect").click();
          await button(page, "With the CLI").click();
          await textBlock(page, "the connect command").getByText("roadstead cluster connect demo --org demo").waitFor();
          await button(page, "With a kubeconfig file").click();
          const downloaded = page.waitForEvent("download");
          await button(page, "Download kubeconfig").click();
          const kubeconfig = joinPath(directory, "bob.kubeconfig");
          await (await downloaded).saveAs(kubeconfig);
          assert.match(kubectlWith(kubeconfig, "get", "pods"), /^shop-/m);
        })();
        await member.context.close();
        page = admin;
      },
    ],
    [
      "sharing with a stranger invites them, or else warns",
      async () => {
        await open("/access");
        await button(page, "Share").click();
        await field(page, "Person").fill("eve@example.com");
        await page.keyboard.press("Enter");
        await checkbox(page, "web").click();
        await toggle(page, "Invite them to demo as a guest").click();
        await button(page.locator(".dialog"), "Share").click();
        await consequences().getByText("eve@example.com is not a member").waitFor();
        await button(page, "Back").click();
        await toggle(page, "Invite them to demo as a guest").click();
        await button(page.locator(".dialog"), "Share").click();
        // This fleet sends no mail, and the dialog names the folder that has it.
        assert(mailedInvitation(await page.locator(".dialog code").textContent(), "eve@example.com"));
        await submitDialog(page, "Close");
        await row(page, "Access", "eve@example.com").getByText("web").waitFor();
      },
    ],
    [
      "restore the cluster to before a mistake",
      async () => {
        kubectl("-n", "web", "delete", "configmap", "prices");
        kubectl("-n", "web", "create", "configmap", "later");
        await task(async () => {
          await link(page.locator(".sidebar"), "Backups").click();
          await button(page, "Restore to before the deletion of ConfigMap prices").click();
          await listItem(page, "Planned changes", "Create configmaps web/prices").waitFor();
          await listItem(page, "Planned changes", "Delete configmaps web/later").waitFor();
          await page.getByText(/^This writes \d+ objects? from .*, and deletes \d+ objects?\./).waitFor();
          await field(page, "Type demo to confirm").fill("demo");
          await submitDialog(page, "Restore");
        })();
        assert.match(
          kubectl("-n", "web", "get", "configmaps", "-o", "name"),
          /^configmap\/kube-root-ca.crt\nconfigmap\/prices\n$/,
        );
        await page.locator(".change").first().click();
        await link(page, "Open as it was").waitFor();
        await settled(page);
        assert(await button(page, "Undo the restore").isVisible(), "opening a change has reset the page");
      },
    ],
    [
      "replicas that do not fit leave the isolation as it is",
      async () => {
        await open("/settings");
        await button(page, "Edit Control plane").click();
        await choose(page, "Control plane replicas", "3");
        await choose(page, "Isolation", "Dedicated");
        expectResponse(409, "/resize");
        await button(page, "Save").click();
        await page.locator(".dialog").getByRole("alert").waitFor();
        await submitDialog(page, "Cancel");
        const { replicas, isolation = "shared" } = await api("GET", CLUSTER);
        assert.deepEqual([replicas, isolation], [1, "shared"]);
      },
    ],
    [
      "a time to live is confirmed, and then shown on every page",
      async () => {
        await open("/danger");
        await button(page, "Edit Automatic deletion").click();
        await choose(page, "Time to live", "7 days");
        await button(page, "Save").click();
        await consequences().getByText("will be deleted").first().waitFor();
        assert.equal((await api("GET", CLUSTER)).expires_at, undefined);
        await submitDialog(page, "Confirm");
        await link(page.locator(".sidebar"), "Workloads").click();
        await page.getByText("This cluster has a time to live, and will be deleted on").waitFor();
      },
    ],
    [
      "a list that has changed meanwhile is not overwritten",
      async () => {
        const setResources = (names) => api("PATCH", `${CLUSTER}/settings`, { allowed_cloud_resources: names });
        await setResources(["revoked"]);
        await open("/security");
        await button(page, "Edit Cloud resources").click();
        await button(page, "Add resource").click();
        await field(page, "Resource 2").fill("added");
        await setResources([]);
        await button(page, "Save").click();
        await page.getByRole("alert").getByText("Someone has changed the same list").waitFor();
        await submitDialog(page, "Cancel");
        assert.deepEqual((await api("GET", `${CLUSTER}/settings`)).allowed_cloud_resources, []);
      },
    ],
    [
      "an edited rule keeps its lines, and a number with a comma is refused",
      async () => {
        const rule = 'claims.org == "acme" // the owner\n&& claims.ref == "main"';
        // The manager accepts only an issuer that it can reach, so this one exists only for the page.
        const issuer = { url: "https://id.example.com", audiences: ["shop"], prefix: "corp:", claim_rules: [rule] };
        const cluster = { ...(await api("GET", CLUSTER)), settings: { oidc_issuers: [issuer] } };
        const body = `event: cluster\ndata: ${JSON.stringify(cluster)}\n\nevent: synced\ndata: {}\n\n`;
        await page.route("**/organizations/demo/events", (route) =>
          route.fulfill({ contentType: "text/event-stream", body }),
        );
        await page.route("**/api/v1/**/settings", (route) => route.fulfill({ json: cluster.settings }));
        await page.route("**/api/v1/**/dry-runs", (route) =>
          route.fulfill({ json: { needs_confirmation: false, messages: [] } }),
        );
        await open("/security");
        await button(page, "Edit Identity").click();
        await field(page, "Claim rule 1").press("Control+End");
        await page.keyboard.type(" && true");
        const saved = page.waitForRequest((request) => request.method() === "PATCH");
        await submitDialog(page, "Save");
        assert.deepEqual((await saved).postDataJSON().oidc_issuers[0].claim_rules, [`${rule} && true`]);
        await page.unrouteAll();

        await open("/pools/workers");
        await button(page, "Edit Node settings").click();
        await field(page, "Memory reserved for the system").fill("2,048");
        assert.match(
          await field(page, "Memory reserved for the system").evaluate((input) => input.validationMessage),
          /digits only/,
        );
        await submitDialog(page, "Cancel");
      },
    ],
    [
      "a repeated key is refused, and Escape asks before it drops the input",
      async () => {
        await button(page, "Edit Labels and taints").click();
        for (const number of [1, 2]) {
          await button(page, "Add label").click();
          await field(page, `Key of label ${number}`).fill("team");
        }
        assert.match(
          await field(page, "Key of label 2").evaluate((input) => input.validationMessage),
          /An earlier label/,
        );
        await answerDiscard(page, false, () => page.keyboard.press("Escape"));
        assert.equal(await field(page, "Key of label 2").inputValue(), "team");
        await answerDiscard(page, true, () => page.keyboard.press("Escape"));
        await dialogClosed(page);
      },
    ],
    [
      "a partly typed cluster does not become a token for all clusters",
      async () => {
        await page.goto(`${url}/o/demo/tokens`);
        await button(page, "Add API token").click();
        const cluster = field(page, "Only for this cluster");
        await field(page, "Description").fill("partly");
        await cluster.fill("dem");
        await page.keyboard.press("Tab");
        await button(page.locator(".dialog"), "Add").click();
        assert.match(await cluster.evaluate((input) => input.validationMessage), /Choose an entry/);
        assert.equal(await cluster.inputValue(), "dem");

        await cluster.fill("demo");
        await page.keyboard.press("Tab");
        await submitDialog(page, "Add");
        const token = row(page, "API tokens", "partly");
        await token.getByText("demo", { exact: true }).waitFor();
        await token.getByText("ann@example.com").waitFor();
        await open("");
      },
    ],
    [
      "a namespace is created and gets a quota",
      async () => {
        await link(page.locator(".sidebar"), "Namespaces").click();
        await button(page, "Create namespace").click();
        await field(page, "Name").fill("team");
        await submitDialog(page, "Create");
        await button(page, "Quota of team").click();
        await field(page, "Memory requests").fill("1.5");
        await submitDialog(page, "Save");
        await row(page, "Namespaces", "team").getByText("1.5 GiB").waitFor();
        await row(page, "Namespaces", "web").getByText("bob@example.com (edit)").waitFor();
      },
    ],
    [
      "a CronJob is run and suspended, and its pods are selected and deleted",
      async () => {
        await open("/resources/cronjobs.batch?namespace=web");
        await button(page, "Run now: report").click();
        await submitDialog(page, "Run");
        await button(page, "Suspend: report").click();
        await row(page, "CronJobs", "report").getByText("Suspended").waitFor();
        await link(page, "Pods").click();
        const job = row(page, "Pods", "report-manual-");
        await job.getByText("Completed").waitFor();
        const name = await job.getByRole("link").textContent();
        await choose(page, "Status", "Completed");
        await checkbox(page, "Select all").click();
        await button(page, "Delete 1 Pod").click();
        await button(page.locator(".dialog"), "Delete").click();
        await dialogClosed(page);
        await row(page, "Pods", name).waitFor({ state: "detached" });
        assert.match(kubectl("-n", "web", "get", "pods", "-o", "name"), /^pod\/shop-/m);
      },
    ],
    // This comes late, because usage is recorded only now and then.
    [
      "find what costs most",
      async () => {
        const statement = `/organizations/demo/statements/${new Date().toISOString().slice(0, 7)}`;
        for (
          const deadline = Date.now() + 120_000;
          (await api("GET", statement)).total === 0;
          await page.waitForTimeout(1000)
        ) {
          assert(Date.now() < deadline, "nothing is metered");
        }
        await task(async () => {
          await page.getByRole("list", { name: "Largest costs" }).getByText("Control plane").first().waitFor();
          await link(page, "Whole bill").click();
          await page.locator(".stat").filter({ hasText: "Costs most" }).getByText("demo", { exact: true }).waitFor();
          await page.getByText("Forecast for the month").waitFor();
          await row(page, "Bill", "3,600.00 USD per hour")
            .getByText(/ hours$/)
            .waitFor();
        })();
      },
    ],
    // This follows the bill, because it adds clusters.
    [
      "a rehearsal opens its fork, and an open dialog does not follow a colleague's upgrade",
      async () => {
        const old = "/organizations/demo/clusters/old";
        const versions = (await api("GET", "/versions")).items.map(({ version }) => version).sort();
        await api("POST", "/organizations/demo/clusters", { name: "old", kubernetes_version: versions[0] });
        const dialog = page.locator(".dialog");
        const openUpgrade = async () => {
          await page.goto(`${url}/o/demo/clusters/old/version`);
          await button(page, "Upgrade").click();
        };

        await openUpgrade();
        await toggle(page, "Rehearse on a fork").click();
        await button(dialog, "Upgrade").click();
        await consequences().getByText("billed").waitFor();
        await button(dialog, "Confirm").click();
        await page.getByRole("button", { name: /^Cluster: old-rehearsal-/ }).waitFor();

        await openUpgrade();
        await api("POST", `${old}/upgrade`, { version: versions[1] });
        await dialog.getByText("This has changed since you opened the dialog").waitFor();
        await dialog.getByText(`Upgrade to ${versions[1]}`).waitFor();
        assert(await button(dialog, "Upgrade").isDisabled());
        await submitDialog(page, "Cancel");

        while ((await api("GET", old)).operation) await page.waitForTimeout(200);
        await button(page, "Upgrade").click();
        await button(dialog, "Upgrade").click();
        await consequences().getByText(`no longer return to ${versions[0]}`).waitFor();
        await submitDialog(page, "Cancel");
      },
    ],
  ];
});
