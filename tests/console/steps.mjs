// Runs test steps on a monitored page, and provides the locators that steps share.
//
// Start at `runSteps`. Not here: the steps (journey.mjs, machines.mjs) and browser setup (browser.mjs).

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempDisposableSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { launch, TIMEOUT_MS, watchedPage } from "./browser.mjs";

/** Returns a required environment variable. `tests/tests/console.rs` sets them. */
export const env = (name) => {
  const value = process.env[name];
  assert(value, `${name} is not set`);
  return value;
};

/** Returns the console URL, the sign-in credentials and the screenshot directory. */
export const settings = () => ({
  url: env("CONSOLE_URL"),
  email: env("CONSOLE_EMAIL"),
  password: env("CONSOLE_PASSWORD"),
  screenshotDir: env("CONSOLE_PICTURES"),
});

/**
 * Runs the `[name, step]` pairs returned by `plan`, in order. Steps share the state of the fleet and the pages. Fails
 * if a step throws or if any page reported an error.
 */
export async function runSteps(plan) {
  const { screenshotDir } = settings();
  using temporary = mkdtempDisposableSync(join(tmpdir(), "roadstead-console-"));
  const directory = temporary.path;
  const kubectl = (kubeconfig, ...args) =>
    execFileSync(env("CONSOLE_KUBECTL"), args, {
      argv0: "kubectl",
      env: { ...process.env, KUBECONFIG: kubeconfig, KUBECACHEDIR: join(directory, "cache") },
      encoding: "utf8",
      timeout: TIMEOUT_MS,
    });
  const browser = await launch();
  try {
    const first = await watchedPage(browser);
    const watched = [first];
    for (const [name, step] of plan({ browser, watched, directory, kubectl })) {
      const started = Date.now();
      try {
        await step();
        // Check after every step, so that a failure names the step and comes with a screenshot.
        assert.deepEqual(
          watched.flatMap((one) => one.errors),
          [],
          "the browser reported errors",
        );
      } catch (error) {
        const pages = watched.map(({ page }) => page).filter((page) => !page.isClosed());
        for (const [index, page] of pages.entries())
          await page.screenshot({ path: join(screenshotDir, `failed-${index + 1}.png`) }).catch(() => {});
        error.message = `${name}: ${error.message}\nat ${pages.map((page) => page.url()).join(", ")}`;
        throw error;
      }
      console.log(`${name}: ${((Date.now() - started) / 1000).toFixed(1)} s`);
    }
  } finally {
    await browser.close();
  }
}

export const button = (page, name) => page.getByRole("button", { name, exact: true });
export const link = (page, name) => page.getByRole("link", { name, exact: true });
export const card = (page, title) => page.getByRole("region", { name: title, exact: true });
// Matches only form controls, so that a toast or dialog with a similar name is never selected.
export const field = (page, label) =>
  page.getByLabel(label, { exact: true }).and(page.locator("input, select, textarea"));
export const checkbox = (page, name) => page.getByRole("checkbox", { name, exact: true });
export const toggle = (page, name) => page.getByRole("switch", { name, exact: true });
export const radio = (page, text) => page.getByRole("radio", { name: new RegExp(`^${text} `) });
/** The text of a `CopyBlock`. An inexact label would also match its copy button. */
export const textBlock = (page, label) => page.getByLabel(label, { exact: true });
// An open dialog hides the page behind it, so rows would appear to be gone. Toasts also have the role `dialog`,
// which is why this selects by class.
export const dialogClosed = (page) => page.locator(".dialog").waitFor({ state: "detached" });
export const row = (page, table, text) =>
  page.getByRole("table", { name: table, exact: true }).getByRole("row").filter({ hasText: text });
export const listItem = (page, list, text) =>
  page.getByRole("list", { name: list, exact: true }).getByRole("listitem").filter({ hasText: text });

/** Selects the option of a select or a picker that starts with `text`. */
export async function choose(page, label, text) {
  const control = page.getByRole("combobox", { name: label, exact: true });
  const isPicker = await control.evaluate((element) => element.localName === "input");
  await control.click();
  // A picker shows only the start of a long list.
  if (isPicker) await page.keyboard.insertText(text);
  const escaped = text.replace(/[.*+?^${}()|[\]\\]/g, "\\$&");
  const list = page.getByRole("listbox", { name: label, exact: true });
  await list
    .getByRole("option", { name: new RegExp(`^${escaped}( |$)`) })
    .first()
    .click();
  await list.waitFor({ state: "hidden" });
}

/** Waits until nothing on the page is loading. The end of one request can start the next, so this needs two quiet frames. */
export async function settled(page) {
  const isQuiet = async () => {
    for (let frame = 0; frame < 2; frame++) {
      await new Promise(requestAnimationFrame);
      if (document.querySelector(".loading, [aria-busy]")) return false;
    }
    return true;
  };
  do await page.locator(".loading, [aria-busy]").first().waitFor({ state: "detached" });
  while (!(await page.evaluate(isQuiet)));
}

/** Waits until the overview of a cluster without apps has loaded. Until then, its buttons move down the page. */
export async function overviewLoaded(page) {
  await card(page, "Get started").waitFor();
  await settled(page);
}

/** Waits until the top bar names a cluster. */
export const clusterOpened = (page, name) => button(page, `Cluster: ${name}`).waitFor();

/** Opens a section of the side bar at any window size, and then one of its tabs. */
export async function goTo(page, section, tab) {
  await page.locator(".sidebar").waitFor({ state: "attached" });
  if (await button(page, "Menu").isVisible()) await button(page, "Menu").click();
  await link(page.locator(".sidebar"), section).click();
  if (tab) await link(page.getByRole("navigation", { name: `Tabs of ${section}` }), tab).click();
}

/** Clicks a button in the open dialog and waits until the dialog has closed. */
export async function submitDialog(page, name) {
  await button(page.locator(".dialog"), name).click();
  await dialogClosed(page);
}

/** Like `submitDialog`, but also confirms the consequences if the dialog shows some. */
export async function submitReviewed(page, name) {
  const dialog = page.locator(".dialog");
  await button(dialog, name).click();
  await settled(page);
  if (await button(dialog, "Confirm").isVisible()) await button(dialog, "Confirm").click();
  await dialogClosed(page);
}

/** Runs `action`, which must make the page ask before it discards input, and gives the answer. */
export async function answerDiscard(page, discard, action) {
  const answered = page.waitForEvent("dialog").then((question) => {
    assert.equal(question.message(), "Discard what you have entered?");
    return discard ? question.accept() : question.dismiss();
  });
  await Promise.all([answered, action()]);
}

/** Closes all toasts and waits until they are gone, so they cannot cover a control or appear in a screenshot. */
export async function dismissToasts(page) {
  // Click from inside the page: a toast can expire between being located and being clicked.
  await page.locator(".toast button").evaluateAll((buttons) => {
    for (const close of buttons) close.click();
  });
  await page.locator(".toast").first().waitFor({ state: "detached" });
}
