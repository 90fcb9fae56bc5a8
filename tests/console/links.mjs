// Tests the console's pages for links, and a guest's way from the invitation to the edge.
//
// The cluster has no node, so a visitor who is signed in gets the edge's page for a link that cannot serve.

import assert from "node:assert/strict";
import { runArea } from "./area.mjs";
import { TIMEOUT_MS } from "./browser.mjs";
import { apiOf, mailedInvitation, PASSWORD, shopObjects } from "./people.mjs";
import {
  button,
  card,
  checkbox,
  clusterOpened,
  field,
  link,
  listItem,
  row,
  submitDialog,
  textBlock,
  toggle,
} from "./steps.mjs";

const GUEST = "gus@example.com";
const LINK = "/organizations/demo/clusters/demo/links/shop";

const heading = (page, name) => page.getByRole("heading", { name, exact: true, level: 1 });
const reachedEdge = (page) => heading(page, "This link is not available").waitFor();

await runArea(({ browser, page, url, apply, open, sidebar, expectResponse, checkPage }) => {
  const api = apiOf(page.context());
  const shop = () => row(page, "Links", "web/shop:8080");
  const act = async (name) => {
    await button(page, "More actions for the link shop").click();
    await page.getByRole("menuitem", { name, exact: true }).click();
  };
  let address;
  let guest;

  return [
    [
      "a link is created for a Service's port, and says why it does not serve",
      async () => {
        apply(...shopObjects());
        await open("");
        await button(card(page, "Links"), "Create link").click();
        assert.equal(await field(page, "Service").inputValue(), "web/shop:8080");
        await checkPage("create-link");
        await submitDialog(page, "Create");

        address = (await api("GET", LINK)).url;
        await link(shop(), address).waitFor();
        await shop().getByText("Private", { exact: true }).waitFor();
        await shop()
          .getByText(/has no ready (node|pod)/)
          .waitFor();
        await checkPage("links");

        await page.goto(`${url}/o/demo/clusters`);
        assert.equal(await link(page, "Open the link of demo").getAttribute("href"), address);
        await checkPage("open-link");
      },
    ],
    [
      "a guest goes from the invitation to the link, and sees nothing else",
      async () => {
        await open("/resources/deployments.apps/web/shop");
        await button(page, "Share link shop").click();
        await field(page, "Person 1").fill(GUEST);
        await checkPage("share-link");
        const saved = page.waitForResponse((response) => response.request().method() === "PATCH");
        await button(page, "Save").click();
        const [{ invitation, invitation_folder }] = (await (await saved).json()).invitations;
        await page.getByRole("dialog", { name: "Invitations" }).getByText(GUEST).first().waitFor();
        await submitDialog(page, "Close");

        // A monitored page must get no 5xx response.
        guest = await browser.newPage({ locale: "en-US" });
        guest.setDefaultTimeout(TIMEOUT_MS);
        await guest.goto(`${url}/accept#${invitation ?? mailedInvitation(invitation_folder, GUEST)}`);
        await field(guest, "Your name").fill("Gus Guest");
        await field(guest, "Password").fill(PASSWORD);
        await field(guest, "Confirm password").fill(PASSWORD);
        await button(guest, "Create account").click();
        await reachedEdge(guest);
        assert.equal(guest.url(), `${address}/`);

        await guest.goto(url);
        await link(row(guest, "Shared links", "shop"), address).waitFor();
        const sections = await guest.locator(".sidebar a").allTextContents();
        assert.equal(sections.join().trim(), "Links");
      },
    ],
    [
      "a visit survives the console's sign-in",
      async () => {
        const target = `${address}/cart?item=1&name=a%20b#total`;
        await guest.context().clearCookies();
        await guest.goto(target);
        await field(guest, "Email").fill(GUEST);
        await field(guest, "Password").fill(PASSWORD);
        await button(guest, "Sign in").click();
        await reachedEdge(guest);
        assert.equal(guest.url(), target);
      },
    ],
    [
      "a script on a link cannot plant a sign-in's cookies, although links use plain HTTP",
      async () => {
        const hosts = [address, address.replace(/\/\/[^.]+/, "//sign-in")];
        const cookies = async () => (await guest.context().cookies()).filter(({ name }) => name.includes("-link-"));
        const before = await cookies();
        assert.ok(hosts.every((host) => before.some(({ domain }) => domain === new URL(host).hostname)));

        await guest.evaluate(
          (names) => {
            const parent = location.hostname.replace(/^[^.]+\./, "");
            // biome-ignore lint/suspicious/noDocumentCookie: A hostile page would use it.
            for (const name of names) document.cookie = `${name}=planted; Domain=${parent}; Path=/; Secure`;
          },
          before.map(({ name }) => name),
        );
        assert.deepEqual(await cookies(), before);
      },
    ],
    [
      "an address with a foreign host leads nowhere",
      async () => {
        await guest.goto(`${url}/links/open?host=other.localhost&challenge=${"a".repeat(43)}&next=%2F`);
        await guest.getByRole("alert").getByText("The link is not shared with you").waitFor();
        assert.equal(new URL(guest.url()).origin, url);
      },
    ],
    [
      "a fork gets the link, and on request its guest",
      async () => {
        await sidebar("Backups");
        await button(page, "Fork").click();
        await row(page, "New links", "web/shop:8080").getByText(GUEST).waitFor();
        await field(page, "Name").fill("review");
        await checkbox(page, "Share the links with the same people").click();
        await submitDialog(page, "Fork");
        await clusterOpened(page, "review");
        await shop().getByText(`Shared with ${GUEST}.`).waitFor();
        assert.match(await shop().getByRole("link").getAttribute("href"), /\/\/shop--review-/);
      },
    ],
    [
      "a guest who is taken off the link is told so, and can change the account",
      async () => {
        await open("");
        await button(page, "Share link shop").click();
        await button(page, "Remove person 1").click();
        await submitDialog(page, "Save");

        await guest.goto(address);
        await heading(guest, "You cannot open this link").waitFor();
        await guest.getByText(`You are signed in as ${GUEST}.`).waitFor();
        await button(guest, "Use another account").click();
        await heading(guest, "Sign in").waitFor();
        assert.match(new URL(guest.url()).searchParams.get("to"), /^\/links\/open\?/);
      },
    ],
    [
      "a script gets a token",
      async () => {
        await act("Create a token");
        await button(page, "Create token").click();
        assert.match(await textBlock(page, "the token").textContent(), /^rsl_/);
        await submitDialog(page, "Close");
      },
    ],
    [
      "a link is public after a confirmation, until the organization forbids that",
      async () => {
        await act("Make public");
        await page.getByText("Anyone who knows the address").waitFor();
        await submitDialog(page, "Make public");
        await shop().getByText("Public", { exact: true }).waitFor();
        await guest.goto(address);
        await reachedEdge(guest);

        await page.goto(`${url}/o/demo/security`);
        await button(page, "Edit Security policy").click();
        await toggle(page, "Forbid public links").click();
        await button(page, "Save").click();
        await listItem(page, "What will happen", /public links? will need a sign-in/i).waitFor();
        await submitDialog(page, "Confirm");
        await open("");
        await shop().getByText("Private", { exact: true }).waitFor();
      },
    ],
    [
      "the operator finds a link by its URL, and turns it off and on",
      async () => {
        const { hostname } = new URL(address);
        await page.goto(`${url}/admin/hosted-links`);
        await row(page, "Links", "shop--review-").waitFor();
        await field(page, "Host name or URL").fill(`${address}/reported`);
        await button(page, "Find").click();
        await row(page, "Links", "shop--review-").waitFor({ state: "detached" });
        await button(page, `Turn off ${hostname}`).click();
        await field(page, "Reason").fill("Phishing");
        await submitDialog(page, "Turn off");
        await row(page, "Links", "Phishing").waitFor();
        await checkPage("hosted-links");
        await guest.goto(address);
        await heading(guest, "This link is turned off").waitFor();

        await button(page, `Turn on ${hostname}`).click();
        await submitDialog(page, "Turn on");
        assert.equal((await api("GET", LINK)).disabled_reason, undefined);
      },
    ],
    [
      "a link is deleted",
      async () => {
        // A check of the status may be under way.
        expectResponse(404, "/links/shop/status");
        await open("");
        await act("Delete");
        await submitDialog(page, "Delete");
        await shop().waitFor({ state: "detached" });
        assert.deepEqual((await api("GET", "/organizations/demo/clusters/demo/links")).items, []);
      },
    ],
  ];
});
