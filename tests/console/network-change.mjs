// Tests that the browser of `launch` keeps its requests when a network interface appears. A plain Chromium runs beside
// it, to show that the change does abort requests.
//
// Run it in a new network namespace: `unshare --net node network-change.mjs`.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { launch } from "./browser.mjs";

/** One more than Chromium's connections per host. A network change aborts requests that wait for a connection. */
const REQUESTS = 7;

const ip = (command) => execFileSync("ip", command.split(" "));

/** Starts requests that get no response until `finish` is called. It returns their results. */
async function startRequests(browser) {
  const server = createServer((request, response) => {
    if (!request.url.startsWith("/slow")) return response.end();
    server.once("finish", () => response.end());
    if (server.listenerCount("finish") === REQUESTS - 1) server.emit("full");
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  const page = await browser.newPage();
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  const full = once(server, "full");
  await page.evaluate((length) => {
    globalThis.responses = Promise.allSettled(Array.from({ length }, (_, index) => fetch(`/slow/${index}`)));
  }, REQUESTS);
  await full;
  const finish = async () => {
    server.on("request", () => server.emit("finish")).emit("finish");
    return await page.evaluate(async () => (await globalThis.responses).map((result) => result.status));
  };
  return { page, finish };
}

ip("link set lo up");
const [plainBrowser, browser] = await Promise.all([launch(process.env.CHROMIUM ?? "/usr/bin/chromium"), launch()]);
try {
  const [plain, isolated] = await Promise.all([startRequests(plainBrowser), startRequests(browser)]);
  // Chromium does not report when the last request has entered its queue, so keep changing the network.
  const changes = setInterval(() => {
    ip("link add node0 type veth peer name node1");
    ip("address add 192.0.2.1/24 dev node0");
    ip("link delete node0");
  }, 100);
  const aborted = await plain.page.waitForEvent("requestfailed").finally(() => clearInterval(changes));
  assert.equal(aborted.failure().errorText, "net::ERR_NETWORK_CHANGED");
  assert.deepEqual(await isolated.finish(), Array(REQUESTS).fill("fulfilled"));
} finally {
  await Promise.all([plainBrowser.close(), browser.close()]);
}
