// Follows a guest from the invitation to a fork's application, over HTTPS, until the guest is removed.
//
// tests/tests/links/browser.rs prepares the clusters and the environment. Not here: the console's own pages for links
// (links.mjs).

import assert from "node:assert/strict";
import { watchedPage } from "./browser.mjs";
import { apiOf, PASSWORD } from "./people.mjs";
import { button, env, field, runSteps, settings } from "./steps.mjs";

const GUEST = env("CONSOLE_GUEST");
const WEB = env("CONSOLE_WEB_LINK");
const API = env("CONSOLE_API_LINK");
const RIVAL = env("CONSOLE_RIVAL_LINK");

/** Waits until the application's page has used its WebSocket and the cluster's second link. */
async function applicationLoaded(page) {
  await page.getByText(`${GUEST} says hello`).waitFor();
  await page.getByText(`${GUEST} has ordered at ${new URL(API).host}`).waitFor();
}

/** Returns the ways in which the code of `page` can read from the link at `url`, with the browser's cookies. */
const waysToRead = (page, url) =>
  page.evaluate(async (url) => {
    const attempts = {
      fetch: fetch(`${url}/orders`, { credentials: "include" }).then(
        (response) => response.ok,
        () => false,
      ),
      // The script may be cached, and the browser has one cache for all links.
      script: new Promise((resolve) => {
        const script = Object.assign(document.createElement("script"), { src: `${url}/script.js` });
        script.onload = () => resolve(true);
        script.onerror = () => resolve(false);
        document.body.append(script);
      }),
      socket: new Promise((resolve) => {
        const socket = new WebSocket(`${url.replace("https:", "wss:")}/socket`);
        socket.onopen = () => resolve(true);
        socket.onclose = () => resolve(false);
      }),
    };

    const ways = [];
    for (const [way, attempt] of Object.entries(attempts)) if (await attempt) ways.push(way);
    return ways;
  }, url);

await runSteps(({ browser, watched }) => {
  const asOperator = apiOf(watched[0].context);
  const openBrowser = async () => {
    const opened = await watchedPage(browser);
    watched.push(opened);
    return opened;
  };

  let guest;
  let otherBrowser;
  // Another tab of the guest. It is not monitored, because Chromium logs each refused request as an error.
  let tab;

  return [
    [
      "the guest accepts the invitation, and arrives at the application",
      async () => {
        guest = await openBrowser();
        const { page } = guest;
        await page.goto(env("CONSOLE_INVITATION"));
        await field(page, "Your name").fill("Guest");
        await field(page, "Password").fill(PASSWORD);
        await field(page, "Confirm password").fill(PASSWORD);
        await button(page, "Create account").click();

        await applicationLoaded(page);
        assert.equal(page.url(), `${WEB}/`);
        assert.equal(await page.evaluate(() => document.cookie), "");
        const { headers } = await page.evaluate(async () => await (await fetch("/orders")).json());
        assert.equal(headers["roadstead-user"], GUEST);
        assert.equal(headers.cookie, undefined);
      },
    ],
    [
      "in another browser, the guest signs in and returns to the same address",
      async () => {
        otherBrowser = await openBrowser();
        const { page } = otherBrowser;
        await page.goto(`${WEB}/?item=tea`);
        await field(page, "Email").fill(GUEST);
        await field(page, "Password").fill(PASSWORD);
        await button(page, "Sign in").click();

        await applicationLoaded(page);
        assert.equal(page.url(), `${WEB}/?item=tea`);
      },
    ],
    [
      "a page of the cluster can read its other link, but another tenant's page can read neither",
      async () => {
        tab = await guest.context.newPage();
        await tab.goto(WEB);
        assert.deepEqual(await waysToRead(tab, API), ["fetch", "script", "socket"]);

        assert.equal((await tab.goto(RIVAL)).status(), 200);
        for (const url of [WEB, API]) assert.deepEqual(await waysToRead(tab, url), [], url);
      },
    ],
    [
      "an application's page cannot begin a sign-in with a verifier of its own",
      async () => {
        const start = new URL("/.roadstead/start", WEB.replace(/\/\/[^.]+/, "//sign-in"));
        start.search = new URLSearchParams({ host: new URL(WEB).host, challenge: "a".repeat(43) });
        await tab.goto(WEB);
        const response = tab.waitForResponse((candidate) => candidate.url() === start.href);
        await tab.evaluate((url) => location.assign(url), start.href);

        const headers = await (await response).allHeaders();
        assert.equal(headers.location, `${WEB}/.roadstead/finish?`);
        assert.equal(headers["set-cookie"], undefined);
        await applicationLoaded(tab);
      },
    ],
    [
      "the removal closes the guest's WebSockets, and leaves them nothing",
      async () => {
        await tab.goto(WEB);
        const pages = [guest.page, otherBrowser.page, tab];
        for (const page of pages) await applicationLoaded(page);

        const { email, password } = settings();
        await asOperator("POST", "/sessions", { email, password });
        const { items } = await asOperator("GET", "/organizations/demo/members");
        const { user } = items.find((member) => member.user.email === GUEST);
        await asOperator("DELETE", `/organizations/demo/members/${user.id}`);
        assert.deepEqual(await waysToRead(tab, WEB), []);
        for (const page of pages) await page.getByText("The socket has closed").waitFor();

        guest.expectResponse(404, "/link-sessions");
        for (const url of [WEB, API]) {
          await guest.page.goto(url);
          await guest.page.getByRole("heading", { name: "You cannot open this link" }).waitFor();
        }
      },
    ],
  ];
});
