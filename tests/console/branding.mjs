// Tests the operator's name, look and links, and a customer's sign-in at the operator's issuer (oidc-issuer.mjs).

import assert from "node:assert/strict";
import { runArea } from "./area.mjs";
import { apiOf, mailedInvitation } from "./people.mjs";
import { button, field, link, submitDialog } from "./steps.mjs";

const PIXEL = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg==";

const brandColor = (page) => page.evaluate(() => document.documentElement.style.getPropertyValue("--brand"));

await runArea(({ browser, page, url, checkPage }) => [
  [
    "the operator sets a name, a logo and a color that is too light for text",
    async () => {
      await page.goto(`${url}/admin/service`);
      await button(page, "Edit Branding").click();
      await field(page, "Name").fill("Acme");
      const logo = { name: "logo.png", mimeType: "image/png", buffer: Buffer.from(PIXEL, "base64") };
      await field(page, "Logo").setInputFiles(logo);
      await button(page, "Remove logo").waitFor();
      await field(page, "Accent color").fill("#ffee00");
      await submitDialog(page, "Save");

      await link(page, "Acme")
        .locator("img")
        .evaluate((image) => image.decode());
      assert.match(await brandColor(page), /#ffee00/);
      assert.match(await page.title(), /Acme$/);
      await button(page, "Edit Identity provider").click();
      await checkPage("branding");
    },
  ],
  [
    "an invited customer signs in at the issuer, and joins without a password",
    async () => {
      const email = "ann@example.com";
      const member = await apiOf(page.context())("POST", "/organizations/demo/members", { email, role: "viewer" });
      const invitation = member.invitation ?? mailedInvitation(member.invitation_folder, email);

      // The browser trusts only the fleet's CA, and a monitored page must not leave the console.
      const ann = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
      await ann.goto(`${url}/accept#${invitation}`);
      assert.equal(await link(ann, "Status").getAttribute("href"), "https://status.example.com/");
      await button(ann, "Continue with Acme").click();
      await button(ann, "Join").click();
      await ann.getByRole("heading", { name: "Clusters" }).waitFor();
      assert.doesNotMatch(await ann.locator("body").innerText(), /Roadstead/);
    },
  ],
]);
