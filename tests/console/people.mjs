// Sets up the people and the application that the tests of a tenant's experience share, through the REST API.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { request } from "playwright-core";
import { watchedPage } from "./browser.mjs";
import { button, settings } from "./steps.mjs";

export const PASSWORD = "a harbor of quiet words";
export const IMAGE = "roadstead.local/demo:1";

/** Returns a function that calls the REST API with the session of a browser context, and fails on an error. */
export const apiOf = (context) => async (method, path, data) => {
  const { url } = settings();
  const headers = {
    origin: url,
    ...(data && { "content-type": method === "PATCH" ? "application/merge-patch+json" : "application/json" }),
  };
  const response = await context.request.fetch(`${url}/api/v1${path}`, {
    method,
    headers,
    data: data && JSON.stringify(data),
  });
  const text = await response.text();
  assert(response.ok(), `${method} ${path}: ${response.status()} ${text}`);
  return text && JSON.parse(text);
};

/** Returns the code in the invitation that the fleet has written to a folder. */
export function mailedInvitation(folder, email) {
  const messages = readdirSync(folder).map((file) => readFileSync(`${folder}/${file}`, "utf8"));
  return messages.find((text) => text.includes(`To: ${email}`)).match(/rsi_\w+/)[0];
}

/** Invites a person, accepts the invitation, and returns a monitored page on which they are signed in. */
export async function join(area, api, org, name, role) {
  const email = `${name}@example.com`;
  const member = await api("POST", `/organizations/${org}/members`, { email, role });
  return await accept(area, member.invitation ?? mailedInvitation(member.invitation_folder, email), name);
}

/** Accepts an invitation with a new account, and returns a monitored page on which the person is signed in. */
export async function accept({ browser, watched }, invitation, name) {
  const { url } = settings();
  const guest = await request.newContext({ extraHTTPHeaders: { origin: url } });
  const accepted = await guest.post(`${url}/api/v1/invitations/accept`, {
    data: { invitation, name, password: PASSWORD },
  });
  assert(accepted.ok(), await accepted.text());

  const { cookies } = await guest.storageState();
  await guest.dispose();
  const origins = [{ origin: url, localStorage: [{ name: "roadstead-signed-in", value: "yes" }] }];
  const person = await watchedPage(browser, {
    storageState: { cookies, origins },
    viewport: { width: 1360, height: 860 },
  });
  watched.push(person);
  return person;
}

/** Takes staff from a member's email address to the page of their organization, in two clicks. */
export async function findCustomer(page, email, org) {
  await page.goto(`${settings().url}/admin`);
  await button(page, "Search").click();
  await page.getByRole("combobox", { name: "Search" }).fill(email);
  await page.getByRole("option", { name: `${email} User · ${org}` }).click();
  await page.getByRole("heading", { name: org, level: 1 }).waitFor();
}

/** The objects of a small application in the namespace `web`. */
export function shopObjects() {
  const metadata = (name) => ({ name, namespace: "web" });
  const labels = { app: "shop" };
  const containers = [{ name: "app", image: IMAGE, resources: { requests: { cpu: "100m", memory: "32Mi" } } }];
  const template = { metadata: { labels }, spec: { containers, terminationGracePeriodSeconds: 1 } };
  const jobTemplate = {
    spec: {
      template: { spec: { restartPolicy: "Never", containers: [{ name: "report", image: IMAGE, command: ["true"] }] } },
    },
  };
  return [
    { apiVersion: "v1", kind: "Namespace", metadata: { name: "web" } },
    {
      apiVersion: "apps/v1",
      kind: "Deployment",
      metadata: metadata("shop"),
      spec: { replicas: 1, selector: { matchLabels: labels }, template },
    },
    {
      apiVersion: "v1",
      kind: "Service",
      metadata: metadata("shop"),
      spec: { selector: labels, ports: [{ port: 8080 }] },
    },
    {
      apiVersion: "batch/v1",
      kind: "CronJob",
      metadata: metadata("report"),
      spec: { schedule: "0 3 29 2 *", jobTemplate },
    },
    { apiVersion: "v1", kind: "ConfigMap", metadata: metadata("prices"), data: { tea: "3" } },
    { apiVersion: "v1", kind: "Secret", metadata: metadata("login"), stringData: { password: "tiger" } },
  ];
}
