// Runs the steps for one area of the console, signed in as the operator, on a fleet with the cluster `demo`.
//
// Environment, besides that of steps.mjs: CONSOLE_KUBECONFIG.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { accessibilityViolations, screenshotter } from "./browser.mjs";
import { dismissToasts, env, field, goTo, row, runSteps, settings, settled } from "./steps.mjs";

export const WIDE = { width: 1360, height: 860 };
export const NARROW = { width: 390, height: 800 };

/** Markup that causes a console error, and thereby fails the test, if a page does not treat it as text. */
export const HOSTILE = `<img src=x onerror="console.error('injected')">`;

/** Returns true if the page needs no horizontal scrolling. */
export const fitsWindow = (page) => page.evaluate(() => document.documentElement.scrollWidth <= innerWidth);

/** Checks accessibility and overflow in each `[viewport, colorScheme]`. */
export async function checkLayouts(page, screenshot, name, layouts) {
  await settled(page);
  await dismissToasts(page);
  const original = page.viewportSize();
  for (const [viewport, colorScheme] of layouts) {
    const layout = `${viewport === WIDE ? "wide" : "narrow"}-${colorScheme}`;
    await page.setViewportSize(viewport);
    await page.emulateMedia({ colorScheme });
    await screenshot(`${name}-${layout}`, { fullPage: (await page.locator(".dialog").count()) === 0 });
    assert.deepEqual(await accessibilityViolations(page), [], `accessibility violations in ${name}, ${layout}`);
    assert(await fitsWindow(page), `${name} overflows, ${layout}`);
  }
  await page.setViewportSize(original);
}

/** Runs the `[name, step]` pairs that `plan` returns. The first step starts on the list of clusters. */
export async function runArea(plan) {
  const { url, email, password, screenshotDir } = settings();
  await runSteps(({ browser, watched, directory, kubectl: kubectlWith }) => {
    const [{ page, expectResponse }] = watched;
    const screenshot = screenshotter(page, screenshotDir);
    const kubectl = (...args) => kubectlWith(env("CONSOLE_KUBECONFIG"), ...args);
    const signIn = async () => {
      await page.setViewportSize(WIDE);
      await page.goto(`${url}/o/demo/clusters`);
      await field(page, "Email").fill(email);
      await field(page, "Password").fill(password);
      await page.keyboard.press("Enter");
      await row(page, "Clusters", "demo").waitFor();
    };
    const steps = plan({
      browser,
      watched,
      page,
      expectResponse,
      url,
      directory,
      kubectl,
      kubectlWith,
      /** Opens a path below the cluster `demo`. */
      open: (path) => page.goto(`${url}/o/demo/clusters/demo${path}`),
      /** Applies objects to `demo` with kubectl. */
      apply: (...items) => {
        const file = join(directory, "objects.json");
        writeFileSync(file, JSON.stringify({ apiVersion: "v1", kind: "List", items }));
        kubectl("apply", "-f", file);
      },
      sidebar: (section, tab) => goTo(page, section, tab),
      /** Runs `steps` in a narrow window. */
      inNarrowWindow: async (steps) => {
        await page.setViewportSize(NARROW);
        await steps();
        await page.setViewportSize(WIDE);
      },
      /** Checks accessibility and overflow: narrow in the dark theme, and wide in the light one. */
      checkPage: (name) =>
        checkLayouts(page, screenshot, name, [
          [NARROW, "dark"],
          [WIDE, "light"],
        ]),
    });
    return [["the operator signs in", signIn], ...steps];
  });
}
