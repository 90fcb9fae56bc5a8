// Tests the console from sign-in to cluster deletion, in a real browser against a single-cell fleet. Start at
// `journey`.
//
// Not here: replicated clusters and cloud machines (machines.mjs).
//
// Environment, set by `tests/tests/console.rs`: CONSOLE_URL, CONSOLE_EMAIL, CONSOLE_PASSWORD, CONSOLE_KUBECONFIG (for
// the cluster `demo`), CONSOLE_PICTURES (screenshot directory), CONSOLE_NODES (number of worker nodes in `demo`).

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { request } from "playwright-core";
import { screenshotter, accessibilityViolations, TIMEOUT_MS, watchedPage } from "./browser.mjs";
import { button, card, dismissToasts, env, field, link, overviewLoaded, row, runSteps, settings, submitDialog, textBlock } from "./steps.mjs";

const { url, email, password, screenshotDir } = settings();
const demoKubeconfig = env("CONSOLE_KUBECONFIG");
const hasNode = Number(process.env.CONSOLE_NODES ?? "0") > 0;

/** Returns the named steps in order. Each step builds on the fleet and page state left by earlier steps. */
function journey({ browser, watched, directory, kubectl }) {
  const [first] = watched;
  const { page } = first;
  const screenshot = screenshotter(page, screenshotDir);
  const checkPage = async (name, options) => {
    await screenshot(name, options);
    assert.deepEqual(await accessibilityViolations(page), [], `accessibility violations in ${name}`);
  };
  /** Opens and checks tabs of `owner`. Each is given as its title, and the title of a card that the one before lacks. */
  const checkTabs = async (owner, tabs) => {
    for (const [title, cardTitle] of Object.entries(tabs)) {
      await link(page.getByRole("navigation", { name: `Pages of ${owner}`, exact: true }), title).click();
      await card(page, cardTitle).waitFor();
      await page.locator(".loading").first().waitFor({ state: "detached" });
      assert.deepEqual(await page.getByRole("main").getByRole("alert").allTextContents(), [], title);
      await checkPage(`${owner} ${title}`.toLowerCase().replaceAll(" ", "-"));
    }
  };
  const kubeconfig = join(directory, "azure.kubeconfig");
  return [
    ["an anonymous user is redirected to sign-in", async () => {
      await page.goto(`${url}/o/demo/clusters`);
      await page.getByRole("heading", { name: "Sign in" }).waitFor();
    }],
    ["a wrong password shows an error", async () => {
      first.expectResponse(401, "/api/v1/sessions");
      // Use only the keyboard: the first field is focused automatically.
      await field(page, "Email").and(page.locator(":focus")).waitFor();
      await page.keyboard.type(email);
      await page.keyboard.press("Tab");
      await page.keyboard.type("not the password");
      await page.keyboard.press("Enter");
      await page.getByRole("alert").getByText("Incorrect email address or password").waitFor();
      await checkPage("sign-in-refused");
    }],
    ["signing in redirects to the requested page", async () => {
      await field(page, "Password").fill(password);
      await page.keyboard.press("Enter");
      await row(page, "Clusters", "demo").getByText("ready").waitFor();
      assert.equal(new URL(page.url()).pathname, "/o/demo/clusters");
      const cookies = await first.context.cookies(url);
      const session = cookies.find((one) => one.name === "__Host-roadstead");
      assert(session?.httpOnly && session.secure && session.sameSite === "Strict", JSON.stringify(cookies));
      await checkPage("clusters");
    }],
    ["a cluster created in another window appears without a reload", async () => {
      const other = await watchedPage(browser, { storageState: await first.context.storageState() });
      watched.push(other);
      await other.page.goto(`${url}/o/demo/clusters/new`);
      await field(other.page, "Name").fill("Blue!");
      await button(other.page, "Create").click();
      // The browser's pattern validation blocks the submission.
      assert.equal(await field(other.page, "Name").evaluate((input) => input.validity.patternMismatch), true);
      await field(other.page, "Name").fill("blue");
      await other.page.getByText("3. Advanced").click();
      await field(other.page, "IP families").selectOption("IPv4 and IPv6");
      await button(other.page, "Create").click();
      await row(page, "Clusters", "blue").waitFor();
      await row(page, "Clusters", "blue").getByText("ready").waitFor();
      await other.page.getByRole("heading", { name: "blue", exact: true }).waitFor();
      await checkPage("clusters-live");
      await other.context.close();
    }],
    ["a duplicate name shows an error", async () => {
      first.expectResponse(409, "/clusters");
      await link(page, "Create cluster").click();
      await field(page, "Name").fill("blue");
      await checkPage("create");
      await button(page, "Create").click();
      await page.getByRole("alert").waitFor();
      await checkPage("create-refused");
      await link(page, "Cancel").click();
    }],
    ["a cluster is renamed and labeled in place", async () => {
      await link(page, "blue").click();
      await overviewLoaded(page);
      await button(page, "Edit").click();
      await field(page, "Name").fill("azure");
      await field(page, "Labels").fill("team=sea, stage=test");
      await submitDialog(page, "Save");
      await page.getByRole("heading", { name: "azure", exact: true }).waitFor();
      await page.getByText("stage=test", { exact: true }).waitFor();
      await page.waitForURL(`${url}/o/demo/clusters/azure`);
      await dismissToasts(page);
    }],
    ["its kubeconfig is copied, downloaded and works", async () => {
      await first.context.grantPermissions(["clipboard-read", "clipboard-write"]);
      await overviewLoaded(page);
      await button(page, "Create kubeconfig").click();
      const downloaded = page.waitForEvent("download");
      await button(page, "Download").click();
      const download = await downloaded;
      assert.equal(download.suggestedFilename(), "azure.kubeconfig");
      await download.saveAs(kubeconfig);
      await page.evaluate(() => navigator.clipboard.writeText(""));
      await button(page, "Copy kubeconfig").click();
      // The "Copied" label disappears after a moment, so poll the clipboard instead.
      let copied = "";
      for (const deadline = Date.now() + TIMEOUT_MS; copied === "" && Date.now() < deadline; ) {
        copied = await page.evaluate(() => navigator.clipboard.readText());
      }
      assert.equal(copied, readFileSync(kubeconfig, "utf8"));
      const namespaces = kubectl(kubeconfig, "get", "namespaces", "-o", "name");
      assert.match(namespaces, /namespace\/default/);
    }],
    ["the join command is shown", async () => {
      await button(page, "Show join command").click();
      const command = await textBlock(page, "the join command").textContent();
      assert.match(command ?? "", /roadstead node join .*--token [a-z0-9]{6}\.[a-z0-9]{16}/s);
      const id = /--token ([a-z0-9]{6})/.exec(command ?? "")?.[1];
      const listed = page.getByRole("list", { name: "Join tokens" }).getByText(id, { exact: true });
      await listed.waitFor();
      await checkPage("overview", { fullPage: true });
      await button(page, `Delete the join token ${id}`).click();
      await submitDialog(page, "Delete");
      await listed.waitFor({ state: "detached" });
    }],
    ["a claim whose volume is gone gets a new one with consent", async () => {
      const manifest = join(directory, "claim.json");
      const metadata = { name: "data", annotations: { "pv.kubernetes.io/bind-completed": "yes" } };
      const spec = { volumeName: "gone", storageClassName: "", accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } };
      writeFileSync(manifest, JSON.stringify({ apiVersion: "v1", kind: "PersistentVolumeClaim", metadata, spec }));
      kubectl(kubeconfig, "create", "-f", manifest);
      kubectl(kubeconfig, "delete", "-f", manifest);
      await link(page, "Backups").click();
      await button(page, "Undelete").click();
      await field(page, "Resource").fill("pvc");
      await field(page, "Name").fill("data");
      await button(page, "Preview").click();
      await field(page, "Give 1 claim a new, empty volume").check();
      await checkPage("undelete-preview");
      await submitDialog(page, "Restore object");
      assert.equal(kubectl(kubeconfig, "get", "-f", manifest, "-o", "jsonpath={.spec.volumeName}"), "");
    }],
    ["a deletion is undone, and the cluster is restored and forked", async () => {
      const make = (name) =>
        kubectl(kubeconfig, "create", "configmap", name, "-o", "jsonpath={.metadata.resourceVersion}");
      const has = (name) => kubectl(kubeconfig, "get", "configmaps", "-o", "name").includes(name);
      const revision = make("early");
      make("later");
      kubectl(kubeconfig, "delete", "configmap", "later");
      await link(page, "Backups").click();
      await row(page, "Restore points", "revision").first().waitFor();
      await button(page, "Undelete").click();
      await field(page, "Resource").fill("configmap");
      await field(page, "Name").fill("later");
      await button(page, "Preview").click();
      await page.getByText(/^This writes 1 object from revision \d+\.$/).waitFor();
      assert(!has("later"));
      await submitDialog(page, "Restore object");
      assert(has("later"));
      await button(page, "Restore cluster").click();
      await field(page, "Revision or time").fill(revision);
      await button(page, "Preview").click();
      await field(page, "Type azure to confirm").fill("azure");
      await checkPage("restore-preview");
      await submitDialog(page, "Restore");
      await page.getByText(`Restored from revision ${revision}:`).waitFor();
      assert(has("early") && !has("later"));
      await checkPage("history", { fullPage: true });
      await button(page, "Fork cluster").click();
      await field(page, "Name").fill("tea");
      await button(page, "Preview").click();
      await page.getByText("The fork has its own CA").waitFor();
      await checkPage("fork-preview");
      // A changed field discards the preview.
      await field(page, "Name").fill("teal");
      await button(page, "Preview").click();
      await submitDialog(page, "Fork");
      await page.getByRole("heading", { name: "teal", exact: true }).waitFor();
      await page.getByRole("region", { name: "About" }).getByText("IPv4 and IPv6").waitFor();
    }],
    ["nodes are shown", async () => {
      await page.goto(`${url}/o/demo/clusters/demo/nodes`);
      if (hasNode) await row(page, "Nodes", /(?<!Not)Ready/).first().waitFor();
      else await page.getByText("No nodes yet").waitFor();
      await checkPage("nodes");
    }],
    ["a node pool is created and deleted", async () => {
      await button(page, "Create node pool").click();
      await field(page, "Name").fill("spare");
      await field(page, "Machines").fill("0");
      await checkPage("create-pool");
      await submitDialog(page, "Create");
      await row(page, "Node pools", "spare").getByText("0 of 0 ready").waitFor();
      await button(page, "Delete spare").click();
      await submitDialog(page, "Delete");
      await row(page, "Node pools", "spare").waitFor({ state: "detached" });
    }],
    ["a validation error is shown at its field", async () => {
      const { id } = await page.evaluate(async () => {
        const response = await fetch("/api/v1/organizations/demo/clusters/demo");
        return await response.json();
      });
      first.expectResponse(400, `/clusters/${id}/nodepools`);
      await button(page, "Create node pool").click();
      await field(page, "Name").fill("spare");
      await field(page, "Machines").fill("0");
      await field(page, "Node labels").fill("team=a/b");
      await button(page, "Create").click();
      await page.getByRole("alert").getByText(/^labels › team: /).waitFor();
      const labels = field(page, "Node labels");
      assert.equal(await labels.getAttribute("aria-invalid"), "true");
      const described = await labels.getAttribute("aria-describedby");
      assert.match((await page.locator(`[id="${described}"]`).textContent()) ?? "", /at most 63 letters/);
      await checkPage("create-pool-refused");
      await submitDialog(page, "Cancel");
    }],
    ["a deployment's rollout is shown live", async () => {
      await link(page, "Workloads").click();
      await page.getByText("No workloads yet").waitFor();
      kubectl(demoKubeconfig, "create", "deployment", "web", "--image=roadstead.local/demo:1", "--replicas=3");
      const web = row(page, "Workloads", "web");
      if (hasNode) {
        await web.getByText("3/3").waitFor();
        await web.getByText("Ready", { exact: true }).waitFor();
      } else {
        // The row shows the state of the pods that cannot be scheduled.
        await web.getByText("Pending", { exact: true }).waitFor();
      }
      await checkPage("workloads");
      kubectl(demoKubeconfig, "scale", "deployment", "web", "--replicas=1");
      await web.getByText(hasNode ? "1/1" : "0/1").waitFor();
    }],
    ["the selected namespace is kept in the URL", async () => {
      await field(page, "Namespace").selectOption("kube-system");
      await page.getByText("No workloads in kube-system").waitFor();
      assert.equal(new URL(page.url()).searchParams.get("namespace"), "kube-system");
      await field(page, "Namespace").selectOption("");
      await row(page, "Workloads", "web").waitFor();
    }],
    ["events are shown", async () => {
      await link(page, "Events").click();
      await field(page, "Filter Events").fill("ScalingReplicaSet");
      await row(page, "Events", "ScalingReplicaSet").first().waitFor();
      await checkPage("events");
      kubectl(demoKubeconfig, "delete", "deployment", "web");
    }],
    ["an invited viewer signs up and has read-only access", async () => {
      await link(page, "Members").click();
      await button(page, "Add member").click();
      await field(page, "Email").fill("vera@example.com");
      await field(page, "Role").selectOption("viewer");
      await submitDialog(page, "Add");
      const invitation = await textBlock(page, "the invitation").textContent();
      assert(invitation?.startsWith(`${url}/accept#`), invitation ?? "no invitation");
      await checkPage("members");
      const guest = await watchedPage(browser, { viewport: { width: 420, height: 800 }, colorScheme: "dark" });
      watched.push(guest);
      await guest.page.goto(`${url}/sign-in`);
      await link(guest.page, "Enter an invitation code").click();
      await field(guest.page, "Invitation").waitFor();
      // A change of the fragment alone would not load the page again.
      await guest.page.goto("about:blank");
      await guest.page.goto(invitation);
      await field(guest.page, "Your name").fill("Vera Viewer");
      await field(guest.page, "Password").fill("a harbor of quiet words");
      await field(guest.page, "Confirm password").fill("a harbor of quiet words");
      await button(guest.page, "Create account").click();
      await row(guest.page, "Clusters", "azure").waitFor();
      assert.equal(await guest.page.getByRole("link", { name: "Members" }).count(), 0);
      assert.equal(await guest.page.getByRole("link", { name: "Create cluster" }).count(), 0);
      await link(guest.page, "azure").click();
      await guest.page.getByText("You have read-only access to this cluster").waitFor();
      // A viewer can read nodes and pods. The cluster has neither.
      await guest.page.getByText("none yet").nth(1).waitFor();
      await screenshotter(guest.page, join(screenshotDir, "viewer"))("overview-dark-narrow", { fullPage: true });
      for (const path of ["/fleet", "/o/demo/members", "/o/demo/tokens", "/o/demo/clusters/new"]) {
        await guest.page.goto(`${url}${path}`);
        await guest.page.getByText("Not allowed").waitFor();
        assert.equal(await guest.page.locator("main button").count(), 0, path);
      }

      // The removal ends the viewer's event stream at once, and the open page then loads its data again.
      guest.expectResponse(404, "/organizations/demo");
      guest.expectResponse(404, "/organizations/demo/events");
      await button(page, "Remove vera@example.com").click();
      await submitDialog(page, "Remove");
      await row(page, "Members", "vera@example.com").waitFor({ state: "detached" });
      await guest.page.goto(`${url}/o/demo/clusters`);
      await guest.page.getByRole("alert").getByText("Not found").first().waitFor();
      await guest.context.close();
    }],
    ["an API token is created, works, and is deleted", async () => {
      await link(page, "API tokens").click();
      await button(page, "Create token").click();
      await field(page, "Description").fill("terraform in CI");
      await submitDialog(page, "Create");
      const secret = await textBlock(page, "the token").textContent();
      await row(page, "API tokens", "terraform in CI").waitFor();
      await checkPage("tokens");
      const api = await request.newContext({
        ignoreHTTPSErrors: true,
        extraHTTPHeaders: { authorization: `Bearer ${secret}` },
      });
      const clusters = `${url}/api/v1/organizations/demo/clusters`;
      assert.equal((await api.get(clusters)).status(), 200);
      await button(page, "Delete the token terraform in CI").click();
      await submitDialog(page, "Delete");
      await row(page, "API tokens", "terraform in CI").waitFor({ state: "detached" });
      assert.equal((await api.get(clusters)).status(), 401);
      await api.dispose();
    }],
    ["the operator sees the fleet", async () => {
      await link(page, "Fleet").click();
      await row(page, "Cells", "cell-1").getByText("serving").waitFor();
      await checkPage("fleet");
    }],
    ["an access entry is added, edited and deleted", async () => {
      await page.goto(`${url}/o/demo/clusters/azure/access`);
      await button(page, "Add access entry").click();
      await field(page, "Name").fill("shop-team");
      await field(page, "Principal").fill("bob@example.com");
      await field(page, "Namespaces").fill("web\napi");
      await checkPage("add-access-entry");
      await submitDialog(page, "Add");
      const entry = row(page, "Access entries", "shop-team");
      await entry.getByText("web, api").waitFor();
      await button(page, "Edit the access entry shop-team").click();
      await field(page, "Policy").selectOption("admin");
      await field(page, "Namespaces").fill("");
      await submitDialog(page, "Save");
      await entry.filter({ hasText: "admin" }).getByText("Whole cluster").waitFor();
      await button(page, "Delete the access entry shop-team").click();
      await submitDialog(page, "Delete");
      await entry.waitFor({ state: "detached" });
    }],
    ["cluster settings are saved", async () => {
      await link(page, "Settings").click();
      await field(page, "Warn of pods below").selectOption("baseline");
      await field(page, "Exempt namespaces").fill("ops\ntools");
      // The toast disappears after a moment, so wait for the response instead.
      const saved = page.waitForResponse((response) => response.request().method() === "PATCH");
      await button(card(page, "Pod Security defaults"), "Save").click();
      assert((await saved).ok());
      await page.reload();
      assert.equal(await field(page, "Warn of pods below").inputValue(), "baseline");
      assert.equal(await field(page, "Exempt namespaces").inputValue(), "ops\ntools");
    }],
    ["the cluster's management tabs are shown", () => checkTabs("azure", {
      Settings: "Activity",
      Access: "Access entries",
      Audit: "Audit sink",
      "Control plane log": "Control plane errors",
      "Add-ons": "Installed add-ons",
      Keys: "Service account key",
      Upgrade: "Kubernetes version",
      Conditions: "Conditions",
      Availability: "Availability in this month",
    })],
    ["the organization's tabs are shown", async () => {
      await link(page, "Organization").click();
      await checkTabs("demo", {
        "Single sign-on": "Identity provider",
        Security: "Security policy",
        Audit: "Operations",
        "Operator grants": "Operator grants",
        Webhooks: "Webhooks",
        Quotas: "Subscription",
        Billing: "Statement",
        "Service accounts": "Service accounts",
      });
    }],
    ["a service account's token works until the account is deleted", async () => {
      await button(page, "Add service account").click();
      await field(page, "Name").fill("deployer");
      await field(page, "Role").selectOption("developer");
      await submitDialog(page, "Add");
      const account = row(page, "Service accounts", "deployer");
      await account.getByText("developer").waitFor();
      await button(page, "Create token for deployer").click();
      await field(page, "Description").fill("nightly deployment");
      await submitDialog(page, "Create");
      const authorization = `Bearer ${await textBlock(page, "the token").textContent()}`;
      const api = await request.newContext({ ignoreHTTPSErrors: true, extraHTTPHeaders: { authorization } });
      const clusters = `${url}/api/v1/organizations/demo/clusters`;
      assert.equal((await api.get(clusters)).status(), 200);
      await button(page, "Delete the service account deployer").click();
      await submitDialog(page, "Delete");
      await account.waitFor({ state: "detached" });
      assert.equal((await api.get(clusters)).status(), 401);
      await api.dispose();
    }],
    ["the operator's tabs are shown, and a plan is added", async () => {
      await link(page, "Service").click();
      await checkTabs("Service", { Audit: "Audit log", "Add-ons": "Whole catalog", Operators: "Operators", Plans: "Plans" });
      await button(page, "Add plan").click();
      await field(page, "Name").fill("team");
      await field(page, "Clusters").fill("5");
      await submitDialog(page, "Add");
      await row(page, "Plans", "team").getByText("clusters: 5").waitFor();
      await page.getByRole("table", { name: "Plans" }).getByRole("columnheader", { name: "Shard" }).waitFor();
    }],
    ["the pages for accounts and other ways to sign in are shown", async () => {
      await page.goto(`${url}/account/security`);
      await checkTabs("Account", { Security: "Second factor" });
      await row(page, "Sessions", "(this one)").waitFor();
      for (const [name, query, submit] of [
        ["sign-up", "", "Send link"],
        ["reset-password", "#code", "Set password"],
        ["sso", "", "Continue with single sign-on"],
        ["cli-sign-in", `?port=1234&challenge=${"a".repeat(43)}`, "Continue"],
      ]) {
        await page.goto(`${url}/${name}${query}`);
        await button(page, submit).waitFor();
        await checkPage(name);
      }
    }],
    ["a link to a single sign-on names the issuer, and waits for a click", async () => {
      const start = `${url}/api/v1/sso/acme/start`;
      await page.route(`${start}?*`, (route) => route.fulfill({ status: 202, json: { url: "https://login.example.com/authorize" } }));
      await page.goto(start);
      await page.getByText("login.example.com").waitFor();
      await page.getByText("This replaces your session").waitFor();
      await button(page, "Continue").waitFor();
      assert.equal(page.url(), `${url}/sso?organization=acme`);
      await checkPage("sso-confirmation");
      await page.unroute(`${start}?*`);
    }],
    ["a cluster is deleted once its name is typed", async () => {
      await page.goto(`${url}/o/demo/clusters/azure`);
      await overviewLoaded(page);
      await button(page, "Delete cluster").click();
      assert.equal(await button(page, "Delete").isDisabled(), true);
      await field(page, "Type azure to confirm").fill("azure");
      await checkPage("delete");
      await button(page, "Delete").click();
      await page.getByText("Cluster azure was deleted").waitFor();
      await link(page, "All clusters").click();
      await row(page, "Clusters", "demo").waitFor();
      await row(page, "Clusters", "azure").waitFor({ state: "detached" });
      await button(page, "Deleted clusters").click();
      await row(page, "Deleted clusters", "azure").waitFor();
    }],
    ["a deleted cluster is recovered, and later purged", async () => {
      await row(page, "Deleted clusters", "azure").getByRole("button", { name: "Recover" }).click();
      await submitDialog(page, "Recover");
      await row(page, "Clusters", "azure").getByText("ready").waitFor();
      await row(page, "Clusters", "azure").getByRole("link", { name: "azure" }).click();
      await overviewLoaded(page);
      await button(page, "Delete cluster").click();
      await field(page, "Type azure to confirm").fill("azure");
      await button(page, "Delete").click();
      await link(page, "All clusters").click();
      await button(page, "Deleted clusters").click();
      await row(page, "Deleted clusters", "azure").getByRole("button", { name: "Purge" }).click();
      await field(page, "Type azure to confirm").fill("azure");
      await button(page, "Purge permanently").click();
      const downloaded = page.waitForEvent("download");
      await row(page, "Purged clusters", "azure").getByRole("button", { name: "Receipt" }).click();
      const receipt = JSON.parse(readFileSync(await (await downloaded).path(), "utf8"));
      assert.equal(receipt.name, "azure");
      assert(receipt.signature.length > 80, "the receipt is not signed");
    }],
    ["the dark theme can be selected", async () => {
      await page.getByRole("button", { name: /^Account menu for/ }).click();
      await page.getByRole("menuitem", { name: "Theme: dark" }).click();
      await page.locator('html[data-theme="dark"]').waitFor();
      await page.getByRole("menu").waitFor({ state: "hidden" });
      const background = await page.evaluate(() => getComputedStyle(document.documentElement).backgroundColor);
      assert.equal(background, "rgb(14, 23, 29)");
      await checkPage("dark");
    }],
    ["signing out ends the session", async () => {
      const api = await request.newContext({ ignoreHTTPSErrors: true, storageState: await first.context.storageState() });
      const sessionStatus = async () => (await api.get(`${url}/api/v1/session`, { headers: { origin: url } })).status();
      assert.equal(await sessionStatus(), 200);
      // Until the page has processed the response, it can still reload a list or reopen its event stream.
      first.expectResponse(401, "");
      await page.getByRole("button", { name: /^Account menu for/ }).click();
      await page.getByRole("menuitem", { name: "Sign out" }).click();
      await page.getByRole("heading", { name: "Sign in" }).waitFor();
      await page.goto(`${url}/o/demo/clusters`);
      await page.getByRole("heading", { name: "Sign in" }).waitFor();
      assert.equal(await sessionStatus(), 401);
      await api.dispose();
    }],
  ];
}

await runSteps(journey);
