// Tests the console against a three-cell fleet: a three-replica cluster with its kubeconfig and join command, a
// node pool with a real machine, and the operator's pages. Start at `machines`.
//
// Environment: the same as journey.mjs, plus CONSOLE_MACHINES (1 if the cloud provider can create machines).

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { screenshotter, accessibilityViolations } from "./browser.mjs";
import { button, dismissToasts, field, link, overviewLoaded, row, runSteps, settings, submitDialog, textBlock } from "./steps.mjs";

const { url, email, password, screenshotDir } = settings();
const hasMachines = process.env.CONSOLE_MACHINES === "1";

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
  return [
    ["the operator signs in", async () => {
      await page.goto(`${url}/o/demo/clusters`);
      await field(page, "Email").fill(email);
      await field(page, "Password").fill(password);
      await button(page, "Sign in").click();
      await page.getByText("No clusters yet").waitFor();
    }],
    ["a three-replica cluster is created", async () => {
      await link(page, "Create cluster").click();
      await field(page, "Name").fill("triple");
      await field(page, "Control plane replicas").selectOption("3");
      await button(page, "Create").click();
      await page.getByRole("heading", { name: "triple", exact: true }).waitFor();
      await button(page, "Create kubeconfig").waitFor({ timeout: MACHINE_TIMEOUT_MS });
      await overviewLoaded(page);
      await button(page, "Create kubeconfig").click();
      await page.getByText("Replicas", { exact: true }).locator("..").getByText("3", { exact: true }).waitFor();
    }],
    ["its kubeconfig works", async () => {
      const downloaded = page.waitForEvent("download");
      await button(page, "Download").click();
      await (await downloaded).saveAs(kubeconfig);
      assert.match(kubectl(kubeconfig, "get", "namespaces", "-o", "name"), /namespace\/default/);
    }],
    ["its join command names the cluster", async () => {
      await button(page, "Show join command").click();
      const command = (await textBlock(page, "the join command").textContent()) ?? "";
      const name = /--tls-server-name (\S+)/.exec(command)?.[1];
      await page.getByText(name ?? "no server name", { exact: true }).waitFor();
      const id = /--token ([a-z0-9]{6})\.[a-z0-9]{16}/.exec(command)?.[1];
      // The Secret must be readable regardless of which replica created it.
      assert.match(kubectl(kubeconfig, "-n", "kube-system", "get", "secrets", "-o", "name"), new RegExp(`bootstrap-token-${id}`));
      await checkPage("triple", { fullPage: true });
    }],
    ["a pool's machine joins and is shown", async () => {
      if (!hasMachines) return;
      await link(page, "Nodes").click();
      await page.getByText("No node pools").waitFor();
      await button(page, "Create node pool").click();
      await field(page, "Name").fill("workers");
      await field(page, "Machines").fill("1");
      await submitDialog(page, "Create");
      const pool = row(page, "Node pools", "workers").first();
      await pool.getByText("1 of 1 ready").waitFor({ timeout: MACHINE_TIMEOUT_MS });
      // The machine's row is below the pool's row. The node has the same name as the machine.
      const machine = row(page, "Node pools", "joined").first();
      const name = await machine.getByRole("cell").first().textContent();
      await row(page, "Nodes", name ?? "no name").getByText(/^Ready/).waitFor({ timeout: MACHINE_TIMEOUT_MS });
      assert.match(kubectl(kubeconfig, "get", "nodes", "-o", "name"), new RegExp(`^node/${name}$`, "m"));
      await checkPage("pool", { fullPage: true });
    }],
    ["the machine's actions say what they do, and it is removed", async () => {
      if (!hasMachines) return;
      const name = await row(page, "Node pools", "joined").first().getByRole("cell").first().textContent();
      for (const [action, effect, answer] of [
        ["Reboot", "It keeps its disk and its address.", "Cancel"],
        ["Replace", "A new machine is created first.", "Cancel"],
        ["Remove", "The pool's size goes from 1 to 0.", "Remove"],
      ]) {
        await button(page, `${action} ${name}`).click();
        await page.getByText(effect).waitFor();
        await checkPage(`machine-${action.toLowerCase()}`);
        await submitDialog(page, answer);
      }
      await button(page, `Remove ${name}`).waitFor({ state: "detached", timeout: MACHINE_TIMEOUT_MS });
      await row(page, "Node pools", "workers").first().getByText("0 of 0 ready").waitFor();
      await page.getByText("No nodes yet").waitFor({ timeout: MACHINE_TIMEOUT_MS });
    }],
    ["the pool is resized and deleted", async () => {
      if (!hasMachines) return;
      await button(page, "Resize workers").click();
      await field(page, "Machines").fill("1");
      await submitDialog(page, "Resize");
      await row(page, "Node pools", "workers").first().getByText("of 1 ready").waitFor();
      await button(page, "Delete workers").click();
      await submitDialog(page, "Delete");
      await page.getByText("No node pools").waitFor({ timeout: MACHINE_TIMEOUT_MS });
    }],
    ["the cluster's placement is explained", async () => {
      await link(page, "Placement").click();
      await row(page, "Placement", /leader|member/).nth(2).waitFor();
      await checkPage("placement");
    }],
    ["the operator sees three cells serving", async () => {
      await link(page, "Fleet").click();
      await row(page, "Cells", "serving").nth(2).waitFor();
      await checkPage("cells");
    }],
    ["a cell is drained and resumed on the map", async () => {
      await row(page, "Heaviest clusters", "triple").waitFor();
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
    }],
    ["an enrollment token is created and deleted", async () => {
      await button(page, "Create token").click();
      await field(page, "Role").selectOption("gateway");
      await field(page, "Zone").fill("north");
      await submitDialog(page, "Create");
      const command = (await textBlock(page, "the join command").textContent()) ?? "";
      assert.match(command, /^roadstead gateway join --manager \S+:\d+ --token \S+ --ca-hash sha256:\w{64} --install$/);
      const token = row(page, "Enrollment tokens", "north");
      await token.getByText("unused").waitFor();
      await checkPage("enrollment", { fullPage: true });
      await token.getByRole("button").click();
      await submitDialog(page, "Delete");
      await token.waitFor({ state: "detached" });
      await textBlock(page, "the join command").waitFor({ state: "detached" });
    }],
    ["a cell with replicas cannot be removed", async () => {
      const members = await page.evaluate(async () => (await (await fetch("/api/v1/fleet/members")).json()).items);
      first.expectResponse(409, `/fleet/members/${members.find((member) => member.name === "cell-2").id}`);
      await button(page, "Remove the cell cell-2").click();
      assert.equal(await button(page, "Remove").isDisabled(), true);
      await field(page, "Type cell-2 to confirm").fill("cell-2");
      await button(page, "Remove").click();
      await page.getByRole("alert").getByText("the cell cell-2 still holds replicas").waitFor();
      await submitDialog(page, "Cancel");
    }],
    ["rebalancing is paused and resumed", async () => {
      await link(page, "Maintenance").click();
      await button(page, "Pause rebalancing").click();
      await page.getByText("paused", { exact: true }).first().waitFor();
      await page.getByText("Clusters to restore").locator("..").getByText("0", { exact: true }).waitFor();
      await checkPage("maintenance", { fullPage: true });
      await button(page, "Resume rebalancing").click();
      await button(page, "Pause rebalancing").waitFor();
    }],
    ["the upgrade is finalized", async () => {
      await page.getByText(/^(\d+) of \1 members run /).waitFor();
      await button(page, "Finalize upgrade").click();
      await field(page, "Type finalize to confirm").fill("finalize");
      await submitDialog(page, "Finalize");
      await dismissToasts(page);
    }],
    // This comes last, because the rotation goes on to replace the connections between members.
    ["a rotation of the fleet CA starts and saves both CAs", async () => {
      await button(page, "Rotate CA").click();
      await field(page, "Type rotate to confirm").fill("rotate");
      const downloaded = page.waitForEvent("download");
      await submitDialog(page, "Rotate");
      const bundle = readFileSync(await (await downloaded).path(), "utf8");
      assert.equal(bundle.match(/BEGIN CERTIFICATE/g)?.length, 2);
    }],
  ];
}

await runSteps(machines);
