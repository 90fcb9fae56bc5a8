// Tests the timeline, undo, resume, views of the past, "Who can", and the organization's pages.

import assert from "node:assert/strict";
import { HOSTILE, runArea } from "./area.mjs";
import { IMAGE } from "./people.mjs";
import { button, checkbox, choose, field, link, listItem, row, submitDialog, toggle } from "./steps.mjs";

const configMap = (name, data) => ({ apiVersion: "v1", kind: "ConfigMap", metadata: { name }, data });

await runArea(({ page, url, kubectl, apply, open, sidebar, expectResponse, inNarrowWindow, checkPage }) => {
  const change = (type, name) =>
    page
      .locator(".change")
      .filter({ hasText: `${type} ConfigMap ${name}` })
      .first();
  const data = (name) => JSON.parse(kubectl("get", "configmap", name, "-o", "json")).data;
  const previewed = (text) => page.getByRole("group", { name: "Preview" }).getByText(text).first().waitFor();
  const planned = (text) => listItem(page, "Planned changes", text);
  const inBatch = (...args) => kubectl("-n", "batch", ...args);
  // The browser drops zero seconds from the value of a `datetime-local` input, and Playwright compares the two.
  const now = () =>
    page.evaluate(() =>
      new Date(Date.now() - new Date().getTimezoneOffset() * 60_000).toISOString().slice(0, 19).replace(/:00$/, ""),
    );
  return [
    [
      "a new user finds who deleted a ConfigMap and brings it back",
      async () => {
        apply(
          configMap("settings", { greeting: HOSTILE }),
          configMap("flags", { color: "red" }),
          configMap("mistake", {}),
        );
        apply(configMap("flags", { color: "blue" }));
        kubectl("patch", "configmap", "flags", "--field-manager", HOSTILE, "-p", '{"data":{"size":"large"}}');
        kubectl("delete", "configmap", "settings");
        const user = kubectl("auth", "whoami", "-o", "jsonpath={.status.userInfo.username}");
        await link(row(page, "Clusters", "demo"), "demo").click();
        await sidebar("Activity");
        await change("deleted", "settings").getByText(user).waitFor();
        await change("deleted", "settings").click();
        await page.locator(".diff del").getByText("onerror").first().waitFor();
        await checkPage("history");
        await button(page, "Undo").click();
        await planned("Create configmaps default/settings").waitFor();
        await checkPage("undo-deletion");
        await submitDialog(page, "Undo deletion");
        assert.deepEqual(data("settings"), { greeting: HOSTILE });
      },
    ],
    [
      "a deleted object opens as it was",
      async () => {
        await link(page, "Open as it was").click();
        await page.getByRole("heading", { name: "settings", exact: true }).waitFor();
        await button(page, "Back to the present").click();
        await button(page, "Back to the present").waitFor({ state: "detached" });
      },
    ],
    [
      "a new change appears without a reload",
      async () => {
        await sidebar("Activity");
        await change("created", "flags").waitFor();
        // The undo has a user too.
        await change("created", "settings").getByText("admin@roadstead.local").waitFor();
        apply(configMap("latest", {}));
        await change("created", "latest").waitFor();
      },
    ],
    [
      "filters are in the URL, and a creation is undone in a narrow window",
      () =>
        inNarrowWindow(async () => {
          await sidebar("Activity");
          await choose(page, "Change", "Created");
          await page.waitForURL(/type=created/);
          await field(page, "Exact name").fill("mistake");
          await page.waitForURL(/name=mistake/);
          await change("created", "flags").waitFor({ state: "detached" });
          await page.reload();
          await change("created", "mistake").click();
          await button(page, "Undo").click();
          await previewed("name: mistake");
          await submitDialog(page, "Undo creation");
          assert.equal(kubectl("get", "configmap", "mistake", "--ignore-not-found"), "");
        }),
    ],
    [
      "an object's versions are compared, and an update is undone without a later one",
      async () => {
        await open("/resources/configmaps/default/flags?view=history");
        await button(page, "Compare").click();
        await page
          .getByRole("group", { name: "Differences between the two moments" })
          .getByText("size: large")
          .waitFor();
        await page.locator(".change").filter({ hasText: "updated" }).last().click();
        await button(page, "Undo").waitFor();
        await checkPage("object-history");
        await button(page, "Undo").click();
        await previewed("color: red");
        await submitDialog(page, "Undo update");
        assert.deepEqual(data("flags"), { color: "red", size: "large" });
      },
    ],
    [
      "an update whose field was changed again cannot be undone",
      async () => {
        for (const mode of ["first", "second", "third"]) apply(configMap("contested", { mode }));
        await open("/resources/configmaps/default/contested?view=history");
        await page.locator(".change").filter({ hasText: "updated" }).nth(1).click();
        expectResponse(409, "");
        await button(page, "Undo").click();
        await page
          .locator(".dialog")
          .getByText(/data\.mode was changed again/i)
          .waitFor();
        assert(await button(page, "Undo update").isDisabled());
        await submitDialog(page, "Cancel");
      },
    ],
    [
      "older changes load on request, and the past is browsed from a change or a time",
      async () => {
        apply(...Array.from({ length: 100 }, (_, index) => configMap(`filler-${index}`, {})));
        await open("/history?resource=configmaps");
        await button(page, "Load more").click();
        await change("deleted", "mistake").click();
        await link(page, "Browse the cluster before this change").click();
        await button(page, "Back to the present").waitFor();
        await sidebar("Config and storage");
        await row(page, "ConfigMaps", "mistake").waitFor();
        await checkPage("past");
        await open("/history?name=absent");
        await link(page, "Show all changes").click();
        await button(page, "Refresh").click();
        await button(page, "Browse the cluster as it was").click();
        await field(page, "Time").fill(await now());
        await submitDialog(page, "Browse");
        await button(page, "Back to the present").waitFor();
      },
    ],
    [
      "who can delete pods depends on the namespace",
      async () => {
        kubectl("create", "rolebinding", "editors", "--clusterrole=edit", `--user=${HOSTILE.replaceAll('"', "")}`);
        await open("/who-can?verb=delete");
        await choose(page, "Resource", "pods");
        await page.waitForURL(/resource=pods/);
        await row(page, "Subjects", "Organization admins").waitFor();
        assert.equal(await row(page, "Subjects", "editors").count(), 0);
        await choose(page, "Namespace", "default");
        await row(page, "Subjects", "onerror").getByRole("link", { name: "editors" }).waitFor();
        await checkPage("who-can");
      },
    ],
    [
      "a link keeps the filters of the audit search",
      async () => {
        await open("/audit?name=settings");
        await choose(page, "Verb", "delete");
        await button(page.getByRole("main"), "Search").click();
        await page.waitForURL(/verb=delete/);
        await page.reload();
        await row(page, "Audit log", "configmaps").first().waitFor();
        assert.equal(await field(page, "Object name").inputValue(), "settings");
        await checkPage("audit");
      },
    ],
    [
      "the audit log shows a subresource and a refusal without scrolling",
      async () => {
        kubectl("create", "serviceaccount", "probe");
        assert.throws(() => kubectl("--as=nobody", "create", "token", "probe"));
        await open("/audit?name=probe");
        const refusal = row(page, "Audit log", "create serviceaccounts/token").getByText("Refused (403)");
        for (let attempt = 0; !(await refusal.isVisible()); attempt++) {
          assert(attempt < 30, "the refusal is not in the log");
          await button(page.getByRole("main"), "Search").click();
          await refusal.waitFor({ timeout: 2000 }).catch(() => {});
        }
        assert(await page.locator(".table-frame").evaluate((frame) => frame.scrollWidth <= frame.clientWidth));
      },
    ],
    [
      "a restore lists a binding only if it removes it",
      async () => {
        kubectl("create", "rolebinding", "slip", "--clusterrole=admin", "--user=mallory");
        kubectl("create", "configmap", "since");
        await open("/backups");
        await button(page, "Restore to before the creation of RoleBinding slip").click();
        await planned("Delete configmaps default/since").waitFor();
        await page.getByText("Roles and bindings that differ and stay unchanged: 1.").waitFor();
        assert.equal(await planned("default/slip").count(), 0);

        await toggle(page, "Also restore roles and bindings").click();
        await planned("Delete rolebindings.rbac.authorization.k8s.io default/slip").waitFor();
        await field(page, "Type demo to confirm").fill("demo");
        await submitDialog(page, "Restore");
        assert.equal(kubectl("get", "rolebinding/slip", "configmap/since", "--ignore-not-found"), "");
      },
    ],
    [
      "a namespace comes back with its Role, and with its Job and its lost claim held back",
      async () => {
        kubectl("create", "namespace", "batch");
        inBatch("create", "role", "reader", "--verb=get", "--resource=pods");
        // The cluster has no nodes, so the Job does not finish.
        inBatch("create", "job", "migrate", `--image=${IMAGE}`);
        apply({
          apiVersion: "v1",
          kind: "PersistentVolumeClaim",
          metadata: { name: "data", namespace: "batch", annotations: { "pv.kubernetes.io/bind-completed": "yes" } },
          spec: {
            volumeName: "gone",
            storageClassName: "",
            accessModes: ["ReadWriteOnce"],
            resources: { requests: { storage: "1Gi" } },
          },
        });
        kubectl("delete", "namespace", "batch");
        await open("/history?resource=namespaces");
        await page.locator(".change").filter({ hasText: "deleted Namespace batch" }).click();
        await button(page, "Undo").click();
        await planned("Create roles.rbac.authorization.k8s.io batch/reader").waitFor();
        assert.equal(await page.locator(".dialog").getByText("Terminating").count(), 0);
        assert.equal(await checkbox(page, "Share volumes").count(), 0);

        // The preview follows the consent, which can be taken back.
        await checkbox(page, "Run Jobs").click();
        await page.getByText("They start again, even if their work has been done since").waitFor();
        await checkbox(page, "Run Jobs").click();
        await listItem(page, "Workloads that will not start", "Job migrate is suspended").waitFor();
        await checkPage("undelete-namespace");
        await submitDialog(page, "Undo deletion");
        inBatch("get", "role", "reader");
        assert.equal(inBatch("get", "job", "migrate", "-o", "jsonpath={.spec.suspend}"), "true");
      },
    ],
    [
      "one action resumes the Job, and replaces the lost volume only with consent",
      async () => {
        const volume = () => inBatch("get", "pvc", "data", "-o", "jsonpath={.spec.volumeName}");
        await open("/workloads");
        await button(page, "Resume held work").click();
        await listItem(page, "Objects that are resumed", "jobs batch/migrate").waitFor();
        await listItem(page, "Objects that stay held back", "persistentvolumeclaims batch/data").waitFor();
        await checkPage("resume");
        await checkbox(page, "Run Jobs").click();
        await listItem(page, "Objects that stay held back", "jobs batch/migrate").waitFor();
        await checkbox(page, "Run Jobs").click();
        await listItem(page, "Objects that are resumed", "jobs batch/migrate").waitFor();
        await submitDialog(page, "Resume");
        assert(!JSON.parse(inBatch("get", "job", "migrate", "-o", "json")).spec.suspend);
        assert.equal(volume(), "gone");

        await button(page, "Resume held work").click();
        await checkbox(page, "Replace lost volumes").click();
        await listItem(page, "Objects that are resumed", "persistentvolumeclaims batch/data").waitFor();
        await submitDialog(page, "Resume");
        assert.equal(volume(), "");
      },
    ],
    [
      "the organization's usage, cost and quotas are drawn",
      async () => {
        // A new fleet has neither a month of usage nor a plan.
        const lines = Array.from({ length: 30 }, (_, day) => ({
          start: new Date(Date.UTC(2030, 3, day + 1)).toISOString(),
          cluster: "demo",
          cluster_id: String(day),
          currency: "USD",
          meter: "machine_seconds",
          machine_type: "",
          quantity: 86_400 * (2 + (day % 7)),
          amount: 2 + (day % 7),
        }));
        await page.route(/\/statements\//, (route) => {
          const shown = route.request().url().includes("hourly") ? lines : lines.slice(0, 1);
          return route.fulfill({
            json: {
              organization: "demo",
              start: lines[0].start,
              end: "2030-05-01T00:00:00Z",
              currency: "USD",
              total: 2,
              lines: shown,
            },
          });
        });
        await page.route(/\/api\/v1\/organizations\/demo\/quotas/, (route) =>
          route.fulfill({ json: { items: [{ name: "clusters", used: 4, limit: 5 }] } }),
        );
        await page.goto(`${url}/o/demo/billing`);
        await page.getByRole("img", { name: "Cost: at most 8" }).waitFor();
        await page.getByRole("img", { name: "Machines: at most 192" }).waitFor();
        await checkPage("billing");
        await link(page, "Plan and prices").click();
        await page.getByRole("progressbar", { name: "Clusters" }).waitFor();
        await checkPage("quotas");
      },
    ],
    // This comes last, because the operator needs a grant for an organization that has members.
    [
      "members are filtered",
      async () => {
        await page.goto(`${url}/o/demo/members`);
        await button(page, "Invite").click();
        await field(page, "Email").fill("ann@example.com");
        await submitDialog(page, "Invite");
        await field(page, "Filter members").fill("nobody");
        await page.getByText("No member matches the filter").waitFor();
        await field(page, "Filter members").fill("ANN");
        await row(page, "Members", "ann@example.com").waitFor();
        await checkPage("members");
      },
    ],
  ];
});
