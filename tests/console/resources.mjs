// Tests the lists, details and actions of Kubernetes objects, the form that deploys an app, and Helm releases.

import assert from "node:assert/strict";
import { gzipSync } from "node:zlib";
import { HOSTILE, runArea, WIDE } from "./area.mjs";
import {
  answerDiscard,
  button,
  card,
  checkbox,
  choose,
  dismissToasts,
  field,
  link,
  row,
  submitDialog,
  textBlock,
} from "./steps.mjs";

const IMAGE = "roadstead.local/demo:1";
const NEW_IMAGE = "roadstead.local/demo:2";
const base64 = (data) => Buffer.from(data).toString("base64");

await runArea(({ page, apply, kubectl, open, sidebar, expectResponse, inNarrowWindow, checkPage }) => {
  const heading = page.locator(".heading");
  const get = (object, path) => kubectl("get", object, "-o", `jsonpath={${path}}`);
  const waitFor = (object, path, value) =>
    kubectl("wait", object, "--timeout=55s", `--for=jsonpath={${path}}=${value}`);
  return [
    [
      "a new user deploys an app and gets its link",
      async () => {
        await row(page, "Clusters", "demo").getByRole("link", { name: "demo", exact: true }).click();
        await sidebar("Workloads");
        await page.getByText("No workloads yet").waitFor();
        await link(page, "Deploy an app").click();
        await field(page, "Name").fill("web");
        await field(page, "Image").fill(IMAGE);
        await field(page, "Port").fill("8080");
        await checkPage("deploy");
        await button(page, "Deploy").click();
        await row(page, "Services", "web.default.svc:8080").waitFor();
        await row(page, "Owner tree", "Pod").first().waitFor();
        await heading.getByText("Ready", { exact: true }).waitFor();
        const created = row(page, "Links", "default/web:8080");
        await created.getByText("Serving", { exact: true }).waitFor();
        assert.match(await created.getByRole("link").getAttribute("href"), /\/\/web--demo-/);
        await checkPage("deployment");
      },
    ],
    [
      "a name that a Service has taken creates nothing",
      async () => {
        expectResponse(409, "dryRun=All");
        await open("/deploy");
        await field(page, "Name").fill("kubernetes");
        await field(page, "Image").fill(IMAGE);
        await field(page, "Port").fill("80");
        await choose(page, "Expose", "In the cluster");
        await button(page, "Deploy").click();
        await page.getByRole("alert").getByText("already exists").waitFor();
        assert.equal(kubectl("get", "deployments", "-o", "name").trim(), "deployment.apps/web");
      },
    ],
    [
      "links lead from a Service to its pod and up to the Deployment",
      async () => {
        // The form of the last step still has its input.
        await answerDiscard(page, true, () => sidebar("Networking"));
        await link(row(page, "Services", "web"), "web").click();
        await card(page, "Summary").getByText("web.default.svc:8080").waitFor();
        await row(page, "Pods", "web-").waitFor();
        await checkPage("service");
        await row(page, "Pods", "web-").getByRole("link").click();
        await row(page, "Containers", IMAGE).waitFor();
        await row(page, "Owner tree", "Deployment").waitFor();
        await checkPage("pod");
        await link(row(page, "Owner tree", "Deployment"), "web").click();
        await page.getByRole("heading", { name: "web", exact: true }).waitFor();
      },
    ],
    [
      "a Deployment is scaled and exposed again, in a narrow window",
      () =>
        inNarrowWindow(async () => {
          await button(heading, "Scale").click();
          await field(page, "Replicas").fill("2");
          await submitDialog(page, "Scale");
          assert.equal(get("deployment/web", ".spec.replicas"), "2");
          await dismissToasts(page);
          await button(heading, "Expose").click();
          await field(page, "Service name").fill("public");
          await choose(page, "Expose", "On a port of every node");
          await checkPage("expose");
          await submitDialog(page, "Create Service");
          await row(page, "Services", /port \d+ of any node/).waitFor();
        }),
    ],
    [
      "a StatefulSet and a Deployment are rolled back and restarted",
      async () => {
        const labels = { app: "db" };
        const template = { metadata: { labels }, spec: { containers: [{ name: "db", image: IMAGE }] } };
        apply({
          apiVersion: "apps/v1",
          kind: "StatefulSet",
          metadata: { name: "db" },
          spec: { replicas: 0, serviceName: "db", selector: { matchLabels: labels }, template },
        });
        waitFor("statefulset/db", ".status.observedGeneration", 1);
        for (const [resource, name] of [
          ["statefulsets.apps", "db"],
          ["deployments.apps", "web"],
        ]) {
          const object = `${resource}/${name}`;
          kubectl("set", "image", object, `${name}=${NEW_IMAGE}`);
          await open(`/resources/${resource}/default/${name}`);
          await button(heading, "Roll back").click();
          await page.locator(".diff ins").getByText(IMAGE).waitFor();
          if (name === "web") await checkPage("roll-back");
          await submitDialog(page, "Roll back");
          assert.equal(get(object, ".spec.template.spec.containers[0].image"), IMAGE);
          await button(heading, "Restart").click();
          await submitDialog(page, "Restart");
          assert.match(get(object, ".spec.template.metadata.annotations"), /restartedAt/);
        }
      },
    ],
    [
      "workloads and events are listed, and a workload is deleted",
      async () => {
        kubectl("create", "cronjob", "nightly", `--image=${IMAGE}`, "--schedule=0 3 29 2 *");
        const involvedObject = { apiVersion: "batch/v1", kind: "CronJob", namespace: "default", name: "nightly" };
        apply({
          apiVersion: "v1",
          kind: "Event",
          metadata: { name: "nightly.1" },
          involvedObject,
          type: "Warning",
          reason: "Tested",
          message: HOSTILE,
        });
        await sidebar("Workloads");
        await row(page, "Workloads", "nightly").getByText("Scheduled").waitFor();
        await checkPage("workloads");
        await sidebar("Activity", "Events");
        await button(page, "Warnings").click();
        await row(page, "Events", "Normal").first().waitFor({ state: "detached" });
        await checkPage("events");
        await field(page, "Filter Events").fill("Tested");
        await link(row(page, "Events", HOSTILE), "CronJob nightly").click();
        await card(page, "Events").getByText(HOSTILE).waitFor();
        await button(heading, "Delete").click();
        await checkPage("delete");
        await submitDialog(page, "Delete");
        await page.getByText("No CronJobs").waitFor();
        await checkPage("empty-list");
      },
    ],
    [
      "a custom resource has its printer columns, and any field may have any type",
      async () => {
        const schema = { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } };
        const version = {
          name: "v1",
          served: true,
          storage: true,
          schema,
          additionalPrinterColumns: [{ name: "Color", type: "string", jsonPath: ".spec.color" }],
        };
        const spec = {
          group: "example.com",
          scope: "Namespaced",
          names: { plural: "widgets", kind: "Widget" },
          versions: [version],
        };
        apply({
          apiVersion: "apiextensions.k8s.io/v1",
          kind: "CustomResourceDefinition",
          metadata: { name: "widgets.example.com" },
          spec,
        });
        kubectl("wait", "--for=condition=Established", "crd/widgets.example.com");
        const status = {
          phase: [],
          conditions: [
            7,
            { type: "Ready", status: "False", reason: { toString: 1 }, message: HOSTILE, lastTransitionTime: {} },
          ],
        };
        apply({
          apiVersion: "example.com/v1",
          kind: "Widget",
          metadata: { name: "first", annotations: { note: HOSTILE } },
          spec: { color: HOSTILE, selector: 1 },
          status,
        });
        await open("/types");
        await field(page, "Filter Resource types").waitFor();
        await checkPage("types");
        await field(page, "Filter Resource types").fill("example.com");
        await link(page, "Widgets").click();
        await button(page, "Sort by Color").waitFor();
        await link(row(page, "Widgets", HOSTILE), "first").click();
        await row(page, "Conditions", HOSTILE).waitFor();
        await heading.getByText("Not ready").waitFor();
        await checkPage("custom-resource");
      },
    ],
    [
      "a Secret is hidden until a value is revealed",
      async () => {
        const data = { password: base64("correct-horse"), other: base64("battery-staple") };
        apply(
          { apiVersion: "v1", kind: "Secret", metadata: { name: "login" }, data },
          { apiVersion: "v1", kind: "ConfigMap", metadata: { name: "page" }, data: { "index.html": HOSTILE } },
        );
        await open("/resources/configmaps/default/page");
        assert.equal(await textBlock(page, "the value of index.html").textContent(), HOSTILE);
        await sidebar("Config and storage", "Secrets");
        await link(page, "login").click();
        await button(page, "Reveal password").waitFor();
        // kubectl has also copied the values into an annotation.
        for (const text of ["correct-horse", data.password]) assert(!(await page.content()).includes(text), text);
        await button(page, "Reveal password").click();
        assert.equal(await textBlock(page, "the value of password").textContent(), "correct-horse");
        assert(!(await page.content()).includes("battery-staple"));
        await checkPage("secret");
      },
    ],
    [
      "the tables of volumes fit a window of 1280 pixels",
      async () => {
        const claim = {
          apiVersion: "v1",
          kind: "PersistentVolumeClaim",
          metadata: { name: "data-postgres-0" },
          spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } },
        };
        apply(claim);
        const volume = {
          id: "vol-0123456789abcdef0",
          kind: "volume",
          claim: "production/data-postgres-0",
          size_bytes: 2 ** 30,
          zone: "eu-central-1a",
          created_at: "2030-04-01T00:00:00Z",
          state: "ready",
        };
        const snapshot = {
          ...volume,
          id: "snap-0123456789abcdef0",
          kind: "snapshot",
          source_volume: volume.id,
          reason: "before_deletion",
        };
        await page.route("**/api/v1/organizations/*/clusters/*/volumes", (route) =>
          route.fulfill({ json: { items: [volume, snapshot] } }),
        );
        await page.setViewportSize({ width: 1280, height: 800 });
        await open("/resources/persistentvolumeclaims");
        await row(page, "PersistentVolumeClaims", "data-postgres-0").waitFor();
        await row(page, "Cloud volumes and snapshots", snapshot.id).waitFor();
        for (const frame of await page.locator(".table-frame").all())
          assert(
            await frame.evaluate((element) => element.scrollWidth <= element.clientWidth),
            await frame.textContent(),
          );
        await page.setViewportSize(WIDE);
        await page.unrouteAll();
      },
    ],
    [
      "a snapshot is restored to a new claim, with consent if it is not from one moment",
      async () => {
        // The claim has no volume, so the test writes the status. Only a node pool would bring the snapshot API.
        const group = "snapshot.storage.k8s.io";
        const type = `volumesnapshots.${group}`;
        const schema = { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } };
        apply({
          apiVersion: "apiextensions.k8s.io/v1",
          kind: "CustomResourceDefinition",
          metadata: { name: type, annotations: { "api-approved.kubernetes.io": "unapproved" } },
          spec: {
            group,
            scope: "Namespaced",
            names: { kind: "VolumeSnapshot", plural: "volumesnapshots" },
            versions: [{ name: "v1", served: true, storage: true, schema, subresources: { status: {} } }],
          },
        });
        kubectl("wait", `crd/${type}`, "--for=condition=Established");
        apply({
          apiVersion: `${group}/v1`,
          kind: "VolumeSnapshot",
          metadata: { name: "monday", labels: { "disk.roadstead.dev/consistency": "separate" } },
          spec: { source: { persistentVolumeClaimName: "data-postgres-0" } },
        });
        const ready = JSON.stringify({ status: { readyToUse: true, restoreSize: "2Gi" } });
        kubectl("patch", `${type}/monday`, "--subresource=status", "--type=merge", "-p", ready);

        await open(`/resources/${type}/default/monday`);
        await button(heading, "Restore to a new claim").click();
        assert(await button(page, "Create claim").isDisabled());
        await checkbox(page, "Use it although it is not from one moment").click();
        await checkPage("claim-from-snapshot");
        await submitDialog(page, "Create claim");
        await heading.getByText("data-postgres-0-restored", { exact: true }).waitFor();

        const claim = JSON.parse(kubectl("get", "pvc/data-postgres-0-restored", "-o", "json"));
        assert.deepEqual(claim.spec.dataSource, { apiGroup: group, kind: "VolumeSnapshot", name: "monday" });
        assert.equal(claim.spec.resources.requests.storage, "2Gi");
        assert.equal(claim.metadata.annotations["disk.roadstead.dev/allow-inconsistent"], "true");
      },
    ],
    [
      "the deletion of a namespace says what happens to its volumes, and shows in its status",
      async () => {
        apply({ apiVersion: "v1", kind: "Namespace", metadata: { name: "leaving", finalizers: ["example.com/hold"] } });
        await sidebar("Namespaces");
        await row(page, "Namespaces", "leaving").getByText("Active").waitFor();

        const annotations = { "volume.kubernetes.io/storage-provisioner": "disk.roadstead.dev" };
        const spec = {
          volumeName: "data",
          accessModes: ["ReadWriteOnce"],
          resources: { requests: { storage: "1Gi" } },
        };
        await page.route("**/namespaces/leaving/persistentvolumeclaims", (route) =>
          route.fulfill({ json: { items: [{ metadata: { name: "data", annotations }, spec }] } }),
        );
        await link(page, "leaving").click();
        await button(heading, "Delete").click();
        await page.getByText("A last snapshot keeps the data of 1 claim (data)").waitFor();
        await field(page, "Type leaving to confirm").fill("leaving");
        await submitDialog(page, "Delete");
        await row(page, "Namespaces", "leaving").getByText("Terminating").waitFor();
        assert.equal(await button(page, "Quota of leaving").count(), 0);
      },
    ],
    [
      "a Helm release shows its chart, objects and revisions",
      async () => {
        const secret = (version, status) => {
          const manifest = "---\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: page\n";
          const release = {
            chart: { metadata: { name: "store", version: `${version}.0.0` } },
            info: { notes: HOSTILE },
            config: { password: "correct-horse" },
            manifest,
          };
          const metadata = {
            name: `sh.helm.release.v1.shop.v${version}`,
            labels: { owner: "helm", name: "shop", version, status },
          };
          return {
            apiVersion: "v1",
            kind: "Secret",
            type: "helm.sh/release.v1",
            metadata,
            data: { release: base64(base64(gzipSync(JSON.stringify(release)))) },
          };
        };
        apply(secret("1", "superseded"), secret("2", "deployed"));
        await sidebar("Workloads", "Helm releases");
        await row(page, "Helm releases", "shop").getByText("deployed").waitFor();
        await checkPage("helm-releases");
        await link(page, "shop").click();
        await page.getByText("store 2.0.0").waitFor();
        await link(card(page, "Objects"), "page").waitFor();
        assert(!(await page.content()).includes("correct-horse"));
        await button(page, "Reveal values").click();
        await card(page, "Values").getByText("password: correct-horse").waitFor();
        await checkPage("helm-release");
        await link(page, "Revision 1").click();
        await page.getByText("store 1.0.0").waitFor();
      },
    ],
    [
      "a node is cordoned, and a drain waits for a disruption budget",
      async () => {
        // The node has no kubelet, so its pod must need no confirmation to be deleted.
        const labels = { app: "guarded" };
        apply(
          { apiVersion: "v1", kind: "Node", metadata: { name: "spare" } },
          {
            apiVersion: "v1",
            kind: "Pod",
            metadata: { name: "guarded", labels },
            spec: { nodeName: "spare", terminationGracePeriodSeconds: 0, containers: [{ name: "app", image: IMAGE }] },
          },
          {
            apiVersion: "policy/v1",
            kind: "PodDisruptionBudget",
            metadata: { name: "keep-one" },
            spec: { minAvailable: 1, selector: { matchLabels: labels } },
          },
        );
        kubectl(
          "patch",
          "pod/guarded",
          "--subresource=status",
          "--type=merge",
          "-p",
          JSON.stringify({ status: { phase: "Running" } }),
        );
        await sidebar("Nodes", "Nodes");
        await row(page, "Nodes", "spare").waitFor();
        await checkPage("nodes");
        await link(page, "spare").click();
        await button(heading, "Cordon").click();
        await button(heading, "Uncordon").click();
        await button(heading, "Cordon").waitFor();
        const drain = async () => {
          await button(heading, "Drain").click();
          await page.getByText("Nothing will recreate these pods: guarded").waitFor();
          await submitDialog(page, "Drain");
        };
        expectResponse(429, "/eviction?fieldManager=roadstead-console");
        await drain();
        await page.getByText("disruption budget keep-one").waitFor();
        await checkPage("drain");
        await button(page, "Stop draining").click();
        await button(heading, "Uncordon").waitFor();
        await row(page, "Pods", "guarded").waitFor();
        kubectl("delete", "poddisruptionbudget", "keep-one");
        await drain();
        await row(page, "Pods", "guarded").waitFor({ state: "detached" });
        await button(heading, "Uncordon").waitFor();
      },
    ],
    [
      "a workload with thousands of pods is diagnosed before they are all listed",
      async () => {
        const labels = { app: "big" };
        const template = { metadata: { labels }, spec: { containers: [{ name: "app", image: IMAGE }] } };
        apply({
          apiVersion: "apps/v1",
          kind: "StatefulSet",
          metadata: { name: "big" },
          spec: { replicas: 0, serviceName: "big", selector: { matchLabels: labels }, template },
        });
        const ownerReferences = [
          {
            apiVersion: "apps/v1",
            kind: "StatefulSet",
            name: "big",
            uid: get("statefulset/big", ".metadata.uid"),
            controller: true,
          },
        ];
        const status = {
          phase: "Pending",
          conditions: [
            {
              type: "PodScheduled",
              status: "False",
              reason: "Unschedulable",
              message: "no nodes available to schedule pods",
            },
          ],
        };
        const pod = (index) => ({
          metadata: { name: `big-${index}`, namespace: "default", uid: `big-${index}`, ownerReferences },
          spec: template.spec,
          status,
        });
        // Only the first page ever arrives.
        const isBig = (url) => url.pathname.endsWith("/pods") && url.searchParams.get("labelSelector") === "app=big";
        await page.route(isBig, async (route) => {
          const query = new URL(route.request().url()).searchParams;
          const items = Array.from({ length: Number(query.get("limit")) }, (_, index) => pod(index));
          if (!query.has("continue"))
            await route.fulfill({ json: { metadata: { resourceVersion: "1", continue: "next" }, items } });
        });
        await open("/resources/statefulsets.apps/default/big");
        await page.getByText("The cluster has no nodes to run this pod").waitFor();
      },
    ],
    [
      "a table of 5,000 pods renders only its visible rows",
      async () => {
        const rows = Array.from({ length: 5000 }, (_, index) => {
          const name = `pod-${String(index).padStart(4, "0")}`;
          const status = { phase: "Succeeded", containerStatuses: [{ restartCount: index }] };
          return { cells: [name, index], object: { metadata: { name, namespace: "default", uid: name }, status } };
        });
        const columnDefinitions = [
          { name: "Name", type: "string" },
          { name: "Restarts", type: "integer" },
        ];
        await page.route(
          (url) => url.pathname.endsWith("/proxy/api/v1/pods"),
          async (route) => {
            if (!route.request().url().includes("watch="))
              await route.fulfill({
                json: { kind: "Table", metadata: { resourceVersion: "1" }, columnDefinitions, rows },
              });
          },
        );
        await open("/resources/pods");
        await row(page, "Pods", "pod-0000").waitFor();
        await checkPage("many-pods");
        const frame = page.locator(".data-table");
        await frame.evaluate((element) => element.scrollTo(0, element.scrollHeight));
        await row(page, "Pods", "pod-4999").waitFor();
        assert((await frame.locator("tr").count()) < 100);
        await field(page, "Filter Pods").fill("pod-123");
        await page.getByText("10 of 5,000 items").waitFor();
        for (const first of ["pod-1230", "pod-1239"]) {
          await button(page, "Sort by Restarts").click();
          await frame.locator('tr[aria-rowindex="2"]').getByRole("link", { name: first }).waitFor();
        }
      },
    ],
  ];
});
