// Tests the console against a three-cell fleet: a three-replica cluster with its kubeconfig and join command, a
// node pool with a real machine, and the operator's pages. Start at `machines`.
//
// Environment: the same as journey.mjs.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { screenshotter, accessibilityViolations } from "./browser.mjs";
import {
  button,
  card,
  choose,
  clusterOpened,
  dismissToasts,
  field,
  goTo,
  link,
  overviewLoaded,
  row,
  runSteps,
  settings,
  submitDialog,
  textBlock,
} from "./steps.mjs";

const { url, email, password, screenshotDir } = settings();

/** Time for a machine to boot and become Ready, or to be drained and deleted, on a busy two-core host. */
const MACHINE_TIMEOUT_MS = 180_000;

function machines({ watched, directory, kubectl }) {
  const [first] = watched;
  const { page } = first;
  const screenshot = screenshotter(page, join(screenshotDir, "machines"));
  const checkPage = async (name, options) => {
    await screenshot(name, options);
    assert.deepEqual(await accessibilityViolations(page), [], `accessibility violations in ${name}`);
  };
  const kubeconfig = join(directory, "triple.kubeconfig");
  const consequences = page.getByRole("list", { name: "What will happen" });
  return [
    [
      "the operator signs in",
      async () => {
        await page.goto(`${url}/o/demo/clusters`);
        await field(page, "Email").fill(email);
        await field(page, "Password").fill(password);
        await button(page, "Sign in").click();
        await page.getByText("No clusters yet").waitFor();
      },
    ],
    [
      "a three-replica cluster is created",
      async () => {
        await link(page, "Create cluster").click();
        await field(page, "Name").fill("triple");
        await choose(page, "Control plane replicas", "3");
        await button(page, "Create").click();
        await clusterOpened(page, "triple");
        await button(page, "Connect").waitFor({ timeout: MACHINE_TIMEOUT_MS });
        await overviewLoaded(page);
        await goTo(page, "Settings");
        await card(page, "Control plane").getByText("3", { exact: true }).waitFor();
      },
    ],
    [
      "its kubeconfig works",
      async () => {
        await button(page, "Connect").click();
        await button(page, "With a kubeconfig file").click();
        const downloaded = page.waitForEvent("download");
        await button(page, "Download kubeconfig").click();
        await submitDialog(page, "Close");
        await (await downloaded).saveAs(kubeconfig);
        assert.match(kubectl(kubeconfig, "get", "namespaces", "-o", "name"), /namespace\/default/);
      },
    ],
    [
      "its join command names the cluster",
      async () => {
        await goTo(page, "Nodes", "Join a machine");
        await button(page, "Show join command").click();
        const command = (await textBlock(page, "the join command").textContent()) ?? "";
        const name = /--tls-server-name (\S+)/.exec(command)?.[1];
        assert.equal(
          name,
          await page.evaluate(
            async () => (await (await fetch("/api/v1/organizations/demo/clusters/triple")).json()).server_name,
          ),
        );
        const id = /--token ([a-z0-9]{6})\.[a-z0-9]{16}/.exec(command)?.[1];
        // The Secret must be readable regardless of which replica created it.
        assert.match(
          kubectl(kubeconfig, "-n", "kube-system", "get", "secrets", "-o", "name"),
          new RegExp(`bootstrap-token-${id}`),
        );
        await checkPage("triple", { fullPage: true });
      },
    ],
    [
      "a pool's machine joins and is shown",
      async () => {
        await goTo(page, "Nodes");
        await page.getByText("No node pools").waitFor();
        await button(page, "Create node pool").click();
        await field(page, "Name").fill("workers");
        await field(page, "Machines").fill("1");
        await submitDialog(page, "Create");
        const pool = row(page, "Node pools", "workers").first();
        await pool.getByText("1 of 1 ready").waitFor({ timeout: MACHINE_TIMEOUT_MS });
        await link(pool, "workers").click();
        // The node has the same name as the machine.
        const name = await row(page, "Machines", "joined").getByRole("link").textContent();
        assert.match(kubectl(kubeconfig, "get", "nodes", "-o", "name"), new RegExp(`^node/${name}$`, "m"));
        await checkPage("pool", { fullPage: true });
      },
    ],
    [
      "a setting that replaces the machine says so, and is not saved without confirmation",
      async () => {
        await button(page, "Edit Node settings").click();
        assert.equal(await field(page, "Maximum pods per node").inputValue(), "110");
        await field(page, "Maximum pods per node").fill("50");
        await button(page, "Save").click();
        await consequences.getByText(/^1 machine will be replaced/).waitFor();
        await checkPage("pool-review");
        await submitDialog(page, "Cancel");
        await card(page, "Node settings").getByText("110", { exact: true }).waitFor();
      },
    ],
    [
      "the machine's boot log is shown",
      async () => {
        const name = await row(page, "Machines", "joined").getByRole("link").textContent();
        await button(page, `Actions for ${name}`).click();
        await page.getByRole("menuitem", { name: "Show boot log" }).click();
        await page.getByLabel("Console output").filter({ hasText: name }).waitFor();
        await checkPage("machine-boot-log");
        await submitDialog(page, "Close");
      },
    ],
    [
      "the machine's actions say what they do, and it is removed",
      async () => {
        const name = await row(page, "Machines", "joined").getByRole("link").textContent();
        for (const [action, effect, answer] of [
          ["Reboot", /rebooted/, "Cancel"],
          ["Replace", /replaced/, "Cancel"],
          ["Remove", /deleted/, "Remove"],
        ]) {
          await button(page, `Actions for ${name}`).click();
          await page.getByRole("menuitem", { name: action }).click();
          await consequences.getByText(effect).first().waitFor();
          await checkPage(`machine-${action.toLowerCase()}`);
          await submitDialog(page, answer);
        }
        await row(page, "Machines", name).waitFor({ state: "detached", timeout: MACHINE_TIMEOUT_MS });
        await goTo(page, "Nodes", "Nodes");
        await page.getByText("No nodes yet").waitFor({ timeout: MACHINE_TIMEOUT_MS });
      },
    ],
    [
      "the pool is scaled and deleted",
      async () => {
        await link(page, "Pools").click();
        await row(page, "Node pools", "workers").getByText("0 of 0 ready").waitFor();
        await button(page, "Scale workers").click();
        await field(page, "Machines").fill("1");
        await submitDialog(page, "Save");
        await row(page, "Node pools", "workers").getByText("of 1 ready").waitFor();
        await link(page, "workers").click();
        await button(page, "Delete pool").click();
        await submitDialog(page, "Delete");
        await page.getByText("No node pools").waitFor({ timeout: MACHINE_TIMEOUT_MS });
      },
    ],
    [
      "the cluster's placement is explained",
      async () => {
        await goTo(page, "Control plane", "Placement");
        await row(page, "Placement", /leader|member/)
          .nth(2)
          .waitFor();
        await checkPage("placement");
      },
    ],
    [
      "the operator sees three cells serving",
      async () => {
        await link(page, "Admin").click();
        await page.getByText("3 of 3").waitFor();
        await checkPage("admin");
        await goTo(page, "Cells", "Load");
        await row(page, "Cells", "serving").nth(2).waitFor();
        await row(page, "Heaviest clusters", "triple").waitFor();
        await checkPage("cells");
        await link(page, "Links and disks").click();
        await row(page, "Disks", "Writing").nth(2).waitFor();
        await checkPage("links");
      },
    ],
    [
      "a cell is drained and resumed on the map",
      async () => {
        await link(page, "Map").click();
        const tile = page.getByRole("group", { name: "Cell cell-3", exact: true });
        await button(tile, "Drain cell-3").click();
        await submitDialog(page, "Drain");
        // No other cell can take the replica, so only leadership moves.
        await tile.getByText("Left to move: 1 replica, 0 leaders").waitFor();
        await checkPage("drain", { fullPage: true });
        await button(tile, "Resume cell-3").click();
        await tile.getByText("active", { exact: true }).waitFor();

        const zone = page.locator(".fleet-zone").filter({ has: tile });
        await zone.getByRole("button", { name: /^Drain zone/ }).click();
        await page.getByText(/^This moves \d+ leaders? and \d+ replicas? off/).waitFor();
        await submitDialog(page, "Drain");
        await zone.getByRole("button", { name: /^Resume zone/ }).click();
        await tile.getByText("active", { exact: true }).waitFor();
      },
    ],
    [
      "an enrollment token is created and deleted",
      async () => {
        await goTo(page, "Fleet members", "Enrollment tokens");
        await button(page, "Create token").click();
        await choose(page, "Role", "Gateway");
        await field(page, "Zone").fill("north");
        await page.keyboard.press("Enter");
        await submitDialog(page, "Create");
        const command = (await textBlock(page, "the join command").textContent()) ?? "";
        assert.match(
          command,
          /^roadstead gateway join --manager \S+:\d+ --token \S+ --ca-hash sha256:\w{64} --install$/,
        );
        const token = row(page, "Enrollment tokens", "north");
        await token.getByText("unused").waitFor();
        await checkPage("enrollment", { fullPage: true });
        await token.getByRole("button").click();
        await submitDialog(page, "Delete");
        await token.waitFor({ state: "detached" });
        await textBlock(page, "the join command").waitFor({ state: "detached" });
      },
    ],
    [
      "a cell with replicas cannot be removed",
      async () => {
        const members = await page.evaluate(async () => (await (await fetch("/api/v1/fleet/members")).json()).items);
        first.expectResponse(409, `/fleet/members/${members.find((member) => member.name === "cell-2").id}`);
        await link(page, "Members").click();
        await button(page, "Remove the cell cell-2").click();
        assert.equal(await button(page, "Remove").isDisabled(), true);
        await field(page, "Type cell-2 to confirm").fill("cell-2");
        await button(page, "Remove").click();
        await page.getByRole("alert").getByText("the cell cell-2 still holds replicas").waitFor();
        await submitDialog(page, "Cancel");
      },
    ],
    [
      "rebalancing is paused and resumed",
      async () => {
        await link(page, "Maintenance").click();
        await button(page, "Pause rebalancing").click();
        await page.getByText("paused", { exact: true }).first().waitFor();
        await page.getByText("Clusters to restore").locator("..").getByText("0", { exact: true }).waitFor();
        await checkPage("maintenance", { fullPage: true });
        await button(page, "Resume rebalancing").click();
        await button(page, "Pause rebalancing").waitFor();
      },
    ],
    [
      "the brake is applied and released",
      async () => {
        await page.getByText("Set aside a replica that differs").waitFor();
        await button(page, "Apply brake").click();
        await field(page, "Reason").fill("incident 7");
        await submitDialog(page, "Apply");
        await page.getByText(/since .*incident 7/).waitFor();
        await page.getByText("roadstead fleet brake release", { exact: true }).waitFor();
        await button(page, "Release brake").click();
        await submitDialog(page, "Release");
        await button(page, "Apply brake").waitFor();
      },
    ],
    [
      "each stop offers the command that ends it",
      async () => {
        const status = await page.evaluate(async () => (await fetch("/api/v1/fleet/status")).json());
        const { id } = status.members.find(({ name }) => name === "cell-2");
        const disks = [
          { id: "88b1", host: "host-2", is_copy: false },
          { id: "5f0c", host: "host-9", is_copy: true },
        ];
        const triple = { organization: "demo", cluster_name: "triple" };
        const problems = [
          { stop: "disk-copy", member_id: id, disks },
          { stop: "replicas-tied", ...triple, cells: ["cell-1", "cell-3"] },
          { stop: "backup-conflict", ...triple, can_accept_state: true },
          { stop: "replica-set-aside", ...triple },
          { stop: "replicas-lost", ...triple },
          { stop: "quarantined", ...triple },
          { stop: "organization-quarantined", organization: "demo" },
          { stop: "quorum-lost" },
        ].map((remedy) => ({
          alert: "RoadsteadTest",
          message: `the cause of ${remedy.stop}`,
          remedy: { ...remedy, command: `roadstead ${remedy.stop}`, kept: "Some.", lost: `Loss of ${remedy.stop}.` },
        }));
        const survivor = { cluster: "1", epoch: 0, cell: "cell-1", revision: 7 };
        const plan = { clusters: [{ id: "1", organization: "demo", name: "triple", survivor }] };
        const requests = [];
        const commands = /\/(choose-disk|choose-replica|accept-state|dismiss-copy|rebuild|release|quorum-recovery)$/;
        await page.route("**/fleet/status", (route) => route.fulfill({ json: { ...status, problems } }));
        await page.route(commands, (route) => {
          if (route.request().method() === "GET") return route.fulfill({ json: plan });
          requests.push([new URL(route.request().url()).pathname, route.request().postDataJSON()]);
          return route.fulfill({ json: { failures: [] } });
        });

        await button(page, "Choose disk").click();
        await page.getByRole("radio", { name: /88b1 on host-2/ }).check();
        await checkPage("choose-disk");
        await submitDialog(page, "Use this disk");
        await button(page, "Choose replica").click();
        await page.getByRole("radio", { name: /on cell-3/ }).check();
        await submitDialog(page, "Use this replica");
        for (const [label, preview, typed, confirm] of [
          ["Accept state", "Loss of backup-conflict.", "triple", "Accept"],
          ["Dismiss copy", "Loss of replica-set-aside.", "triple", "Dismiss"],
          ["Rebuild from backup", "Loss of replicas-lost.", "triple", "Rebuild"],
          ["Release cluster", "Loss of quarantined.", "triple", "Release"],
          ["Release organization", "Loss of organization-quarantined.", undefined, "Release"],
          ["Recover quorum", "demo/triple continues from revision 7 on cell-1.", "recover", "Recover"],
        ]) {
          await button(page, label).click();
          await page.getByRole("alertdialog").getByText(preview).waitFor();
          if (typed) await field(page, `Type ${typed} to confirm`).fill(typed);
          await submitDialog(page, confirm);
        }
        await checkPage("stops");
        await page.unroute("**/fleet/status");
        await page.unroute(commands);

        const cluster = "/api/v1/organizations/demo/clusters/triple";
        assert.deepEqual(requests, [
          [`/api/v1/fleet/members/${id}/choose-disk`, { disk: "88b1" }],
          [`${cluster}/choose-replica`, { cell: "cell-3" }],
          [`${cluster}/accept-state`, null],
          [`${cluster}/dismiss-copy`, null],
          [`${cluster}/rebuild`, null],
          [`${cluster}/release`, null],
          ["/api/v1/organizations/demo/release", null],
          ["/api/v1/fleet/quorum-recovery", { survivors: [survivor] }],
        ]);
      },
    ],
    [
      "the upgrade is finalized",
      async () => {
        await page.getByText(/^(\d+) of \1 members run /).waitFor();
        assert.equal(await button(page, "Finalize upgrade").count(), 0, "a new fleet has nothing to finalize");

        const status = await page.evaluate(async () => (await fetch("/api/v1/fleet/status")).json());
        await page.route("**/fleet/status", (route) =>
          route.fulfill({ json: { ...status, format: status.format - 1 } }),
        );
        await button(page, "Finalize upgrade").click();
        await field(page, "Type finalize to confirm").fill("finalize");
        await submitDialog(page, "Finalize");
        await page.unroute("**/fleet/status");
        await dismissToasts(page);
      },
    ],
    // This comes last, because the rotation goes on to replace the connections between members.
    [
      "a rotation of the fleet CA starts and saves both CAs",
      async () => {
        await button(page, "Rotate CA").click();
        await field(page, "Type rotate to confirm").fill("rotate");
        const downloaded = page.waitForEvent("download");
        await submitDialog(page, "Rotate");
        const bundle = readFileSync(await (await downloaded).path(), "utf8");
        assert.equal(bundle.match(/BEGIN CERTIFICATE/g)?.length, 2);
      },
    ],
  ];
}

await runSteps(machines);
