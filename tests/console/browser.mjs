// Launches Debian's Chromium and monitors its pages. Any browser error fails the test.
//
// Not here: the user flows (journey.mjs) and load time measurements (first-paint.mjs).

import { execFileSync } from "node:child_process";
import { mkdirSync, mkdtempDisposableSync, readFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { chromium } from "playwright-core";

/** Generous enough for any single action on a busy two-core machine. */
export const TIMEOUT_MS = 60_000;

/** Returns a new home directory in which Chromium trusts the CAs in NODE_EXTRA_CA_CERTS and CONSOLE_LINKS_CA. */
function trustingHome() {
  const { path: home, remove } = mkdtempDisposableSync(join(tmpdir(), "roadstead-browser-"));
  process.on("exit", remove);
  if (!process.env.NODE_EXTRA_CA_CERTS) return home;

  const database = join(home, ".pki/nssdb");
  mkdirSync(database, { recursive: true });
  execFileSync("certutil", ["-d", `sql:${database}`, "-N", "--empty-password"]);
  const files = { fleet: process.env.NODE_EXTRA_CA_CERTS, links: process.env.CONSOLE_LINKS_CA };
  for (const [name, file] of Object.entries(files))
    if (file) execFileSync("certutil", ["-d", `sql:${database}`, "-A", "-n", name, "-t", "C,,", "-i", file]);
  return home;
}

/**
 * Launches Chromium, by default through the script that hides changes of network interfaces from it.
 * CONSOLE_HOST_RULES gives addresses to host names that no name server knows.
 */
export async function launch(executablePath = join(import.meta.dirname, "chromium.sh")) {
  const rules = process.env.CONSOLE_HOST_RULES;
  const resolving = rules ? [`--host-resolver-rules=${rules}`, "--no-proxy-server"] : [];
  return await chromium.launch({
    executablePath,
    // Chromium's sandbox does not work as root, which CI uses. Only our own pages are loaded.
    args: ["--no-sandbox", "--disable-dev-shm-usage", ...resolving],
    env: { ...process.env, HOME: trustingHome() },
  });
}

/**
 * Opens a page and collects its errors in `errors`: exceptions, console errors and warnings, content security policy
 * violations (which Chromium reports as console errors), and 5xx responses.
 */
export async function watchedPage(browser, options = {}) {
  const context = await browser.newContext({
    acceptDownloads: true,
    // Without a locale on the machine, Chromium reports one that `Intl` rejects.
    locale: "en-US",
    viewport: { width: 1200, height: 800 },
    ...options,
  });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  const errors = [];
  const expected = [];
  const isExpected = (text, url) => expected.some((one) => text.includes(one.text) && url.endsWith(one.url));
  page.on("pageerror", (error) => errors.push(`exception: ${error.stack ?? error}`));
  page.on("console", (message) => {
    if (message.type() !== "error" && message.type() !== "warning") return;
    const url = message.location()?.url ?? "";
    if (!isExpected(message.text(), url)) errors.push(`${message.type()}: ${message.text()} (${url})`);
  });
  page.on("response", (response) => {
    if (response.status() >= 500) errors.push(`${response.status()} from ${response.url()}`);
  });
  return {
    page,
    context,
    errors,
    /** Allows one kind of 4xx response. Chromium logs a console error for each of them. */
    expectResponse: (status, url) => expected.push({ text: `status of ${status}`, url }),
  };
}

/**
 * Returns a function that brings the page to rest, so that it can be checked. If ROADSTEAD_SCREENSHOTS is set, the
 * function also saves sequentially numbered screenshots in `directory`. They are slow, and no test reads them.
 */
export function screenshotter(page, directory) {
  mkdirSync(directory, { recursive: true });
  let count = 0;
  return async (name, options = {}) => {
    await finishAnimations(page);
    if (!process.env.ROADSTEAD_SCREENSHOTS) return;
    count += 1;
    const file = join(directory, `${String(count).padStart(2, "0")}-${name}.png`);
    await page.screenshot({ path: file, animations: "disabled", caret: "initial", ...options });
  };
}

/** Waits until the page is drawn, and skips to the end of its transitions. Colors in between lack contrast. */
async function finishAnimations(page) {
  await page.evaluate(async () => {
    await document.fonts.ready;
    // The end of one transition can start another, but a page that never rests must not block the test.
    for (let round = 0; round < 5; round += 1) {
      await new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)));
      const running = document
        .getAnimations()
        .filter(
          (animation) =>
            animation.playState === "running" && Number.isFinite(animation.effect.getComputedTiming().endTime),
        );
      if (running.length === 0) return;
      for (const animation of running) animation.finish();
    }
  });
}

const AXE = readFileSync(new URL(import.meta.resolve("axe-core/axe.min.js")), "utf8");

/** Returns the page's accessibility violations, according to axe's rules for WCAG 2.2 AA. */
export async function accessibilityViolations(page) {
  // Inject through the debugger, so the page's content security policy stays in effect.
  if (!(await page.evaluate(() => "axe" in globalThis))) await page.evaluate(AXE);
  const results = await page.evaluate(() =>
    // Base UI's focus guards pass focus on immediately, so users never land on them.
    globalThis.axe.run(
      { exclude: ["[data-base-ui-focus-guard]"] },
      { runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"], resultTypes: ["violations"] },
    ),
  );
  return results.violations.map(
    ({ id, nodes }) => `${id}: ${nodes.map((node) => node.html.slice(0, 160)).join(" | ")}`,
  );
}
