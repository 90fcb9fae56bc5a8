/** The command palette: finds pages, clusters, resource types and objects, and for staff any customer. It loads when it is first opened. */

import { Dialog } from "@base-ui/react/dialog";
import { type QueryClient, type QueryFunctionContext, useQueries, useQuery } from "@tanstack/react-query";
import { useNavigate, useParams } from "@tanstack/react-router";
import { type KeyboardEvent, useEffect, useId, useState } from "react";
import * as calls from "../api/calls";
import { request } from "../api/http";
import type { Cluster, SearchResult, SearchResults } from "../api/types";
import { discoveryQuery, isAllowed, KubeCluster, rulesQuery } from "../kube/hooks";
import { type ApiResource, pluralTitle, resourcePath, segment } from "../kube/resources";
import type { KubeObject } from "../kube/types";
import { byName, useLive } from "../live";
import { permissionsQuery, type Rights, rightsOf } from "../rights";
import { useIdentity } from "../session";
import { applyTheme } from "../ui/theme";
import { accountSections } from "./account/sections";
import { adminSections } from "./admin/sections";
import { ownNamespacesQuery } from "./cluster/context";
import { clusterSections } from "./cluster/sections";
import { allowedSections, pageUrl, type Section } from "./navigation";
import { organizationSections } from "./organization/sections";

/** `target` is a URL of the console, or an action. */
type Entry = { text: string; hint: string; keywords?: string | undefined; target: string | (() => void) };

/** Limits of one search. Each cluster costs one request per type, or for a limited user one per type and namespace. */
const MAX_RESULTS = 40;
const MAX_CLUSTERS = 10;
const MAX_NAMESPACES = 10;
const MAX_OBJECTS_PER_TYPE = "5000";
const SEARCHED = [
  "deployments.apps",
  "statefulsets.apps",
  "daemonsets.apps",
  "cronjobs.batch",
  "jobs.batch",
  "services",
  "ingresses.networking.k8s.io",
  "configmaps",
  "secrets",
  "persistentvolumeclaims",
  "pods",
  "nodes",
  "namespaces",
];

function pagesOf<Access>(sections: readonly Section<Access>[], access: Access, root: string, area: string): Entry[] {
  return allowedSections(sections, access).flatMap((section) =>
    section.pages.map(({ title, path, keywords }) => ({
      text: title,
      hint: title === section.title ? area : `${section.title} · ${area}`,
      keywords,
      target: pageUrl(root, path),
    })),
  );
}

/** A search reads every name in the fleet, so it waits for a pause in typing. */
const TYPING_PAUSE_MS = 150;

function entryOf({ kind, name, organization }: SearchResult): Entry {
  const customer = `/admin/organizations${organization ? `/${segment(organization)}` : ""}`;
  if (kind === "cell") return { text: name, hint: "Cell", target: `/admin/cells/${segment(name)}` };
  if (kind === "user") return { text: name, hint: `User · ${organization ?? "in no organization"}`, target: customer };
  if (kind !== "cluster") return { text: name, hint: "Customer", target: customer };
  return {
    text: name,
    hint: `Cluster · ${organization}`,
    target: `/o/${segment(organization ?? "")}/clusters/${segment(name)}`,
  };
}

/** Searches the whole fleet. Returns the entries, and a status line while they are incomplete. */
function useFleetSearch(text: string, isStaff: boolean): [Entry[], string | undefined] {
  const [query, setQuery] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => setQuery(text), TYPING_PAUSE_MS);
    return () => clearTimeout(timer);
  }, [text]);
  const { data, isError } = useQuery({
    queryKey: ["fleet-search", query],
    queryFn: ({ signal }) => request<SearchResults>(`/fleet/search?query=${encodeURIComponent(query)}`, { signal }),
    enabled: isStaff && query !== "",
  });

  if (!isStaff || text === "") return [[], undefined];
  if (isError) return [[], "Failed to search the fleet."];
  if (!data || query !== text) return [[], "Searching the fleet…"];
  // The keywords let a match by ID or by a person's name pass the palette's own filter.
  const entries = data.items.map((item) => ({ ...entryOf(item), keywords: query }));
  return [entries, data.truncated ? "More match. Type more, or ORGANIZATION/NAME for a cluster." : undefined];
}

export default function Palette({ onClose }: { onClose: () => void }) {
  const identity = useIdentity();
  const { org = "", cluster } = useParams({ strict: false });
  const isAdmitted =
    org !== "" && !identity.memberships.some((one) => one.organization === org && one.unmet_requirement);
  const permissions = useQuery({ ...permissionsQuery(calls.org(org)), enabled: isAdmitted }).data;
  const rights = permissions && rightsOf(org, permissions);
  const isStaff = identity.operator || identity.support === true;
  const fleetPermissions = useQuery({ ...permissionsQuery("/fleet"), enabled: isStaff }).data;
  const [text, setText] = useState("");
  const [found, fleetStatus] = useFleetSearch(text.trim(), isStaff);
  const entries: Entry[] = [
    ...(rights ? pagesOf(organizationSections, rights, `/o/${segment(org)}`, org) : []),
    ...identity.memberships.map(({ organization }) => ({
      text: organization,
      hint: "Organization",
      target: `/o/${segment(organization)}`,
    })),
    ...(fleetPermissions ? pagesOf(adminSections, rightsOf("", fleetPermissions), "/admin", "Admin") : []),
    ...pagesOf(accountSections, identity, "/account", "Your account"),
    { text: "Help and downloads", hint: "Page", keywords: "cli terraform documentation install", target: "/help" },
    ...(["light", "dark", "system"] as const).map((theme) => ({
      text: `Use the ${theme} theme`,
      hint: "Command",
      target: () => applyTheme(theme),
    })),
    ...found,
  ];
  const placeholder = isStaff ? "Search by name, ID or email address" : "Search clusters, objects and pages";
  const props = { text, setText, entries, onClose, placeholder, ...(fleetStatus && { status: fleetStatus }) };
  return (
    <Dialog.Root open onOpenChange={onClose}>
      <Dialog.Portal>
        <Dialog.Backdrop className="backdrop" />
        <Dialog.Popup className="dialog palette" aria-label="Command palette">
          {rights?.can("watch_events") ? (
            <OrganizationResults rights={rights} current={cluster} {...props} />
          ) : (
            <Results {...props} />
          )}
        </Dialog.Popup>
      </Dialog.Portal>
    </Dialog.Root>
  );
}

/** Finds out what the user may read in a cluster. The palette asks for nothing else, so it leaves no refusal in the audit log. */
async function loadAccess(cache: QueryClient, outer: Rights, cluster: Cluster) {
  const { can } = rightsOf(
    outer.org,
    await cache.ensureQueryData(permissionsQuery(calls.cluster(outer.org, cluster.id))),
    outer,
  );
  const kube = new KubeCluster(calls.proxyUrl(outer.org, cluster.id));
  const isReadable = can("proxy") && !cluster.hibernation;
  const own = can("update_cluster") ? [] : await cache.ensureQueryData(ownNamespacesQuery(outer.org, cluster.id));
  const scopes = isReadable ? [undefined, ...own.slice(0, MAX_NAMESPACES)] : [];
  const rules = await Promise.all(scopes.map((namespace) => cache.ensureQueryData(rulesQuery(kube, namespace))));

  /** Returns the namespaces in which to list a type. `undefined` stands for all. */
  const listableIn = ({ group, plural, namespaced }: ApiResource) => {
    const allowed = scopes.filter(
      (namespace, index) => (namespaced || !namespace) && isAllowed(rules[index], "list", group, plural),
    );
    return allowed.includes(undefined) ? [undefined] : allowed;
  };
  const types = isReadable
    ? (await cache.ensureQueryData(discoveryQuery(kube))).filter(
        (type) => type.verbs.includes("list") && listableIn(type).length > 0,
      )
    : [];
  const kubeRights = (verb: string, group: string, resource: string) =>
    isAllowed(rules[own.length > 0 ? 1 : 0], verb, group, resource);
  return {
    kube,
    types,
    listableIn,
    pages: { can, wholeCluster: own.length === 0, kube: kubeRights, history: can("restore_cluster") },
  };
}

type ResultsProps = {
  text: string;
  setText: (text: string) => void;
  entries: Entry[];
  onClose: () => void;
  placeholder: string;
  status?: string;
};

/** Adds an organization's clusters and their objects. It searches no sleeping cluster besides the current one, because that would wake it. */
function OrganizationResults({
  rights,
  current,
  entries,
  ...rest
}: ResultsProps & { rights: Rights; current: string | undefined }) {
  const clusters = byName(useLive(rights.org).shown.clusters);
  const url = (cluster: Cluster) => `/o/${segment(rights.org)}/clusters/${segment(cluster.name)}`;
  const here = clusters.find((one) => one.state === "ready" && (one.name === current || one.id === current));
  const access = useQuery({
    queryKey: ["palette-access", here?.id],
    queryFn: ({ client }) => (here ? loadAccess(client, rights, here) : null),
  }).data;

  const search = async (cluster: Cluster, { client, signal }: QueryFunctionContext) => {
    const { kube, types, listableIn } = await loadAccess(client, rights, cluster);
    const list = async (resource: ApiResource, scope: string | undefined): Promise<Entry[]> => {
      const accept = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
      const { items } = await kube.request<{ items?: KubeObject[] }>(resourcePath(resource, scope), {
        accept,
        signal,
        query: { limit: MAX_OBJECTS_PER_TYPE },
      });
      return (items ?? []).map(({ metadata: { name, namespace } }) => ({
        text: name,
        hint: [resource.kind, namespace, cluster.name].filter(Boolean).join(" · "),
        target: `${url(cluster)}/resources/${resource.id}/${segment(namespace ?? "-")}/${segment(name)}`,
      }));
    };
    const searchedTypes = SEARCHED.flatMap((id) => types.filter((type) => type.id === id));
    const lists = await Promise.allSettled(
      searchedTypes.flatMap((type) => listableIn(type).map((scope) => list(type, scope))),
    );
    return lists.flatMap((one) => (one.status === "fulfilled" ? one.value : []));
  };
  const others = clusters.filter((one) => one !== here && one.state === "ready" && one.activity !== "hibernated");
  const searched = rest.text.trim().length < 2 ? [] : [...(here ? [here] : []), ...others].slice(0, MAX_CLUSTERS);
  const objects = useQueries({
    queries: searched.map((cluster) => ({
      queryKey: ["palette", cluster.id],
      gcTime: 60_000,
      retry: false,
      queryFn: (context: QueryFunctionContext) => search(cluster, context),
    })),
  });

  const pages = here && access ? pagesOf(clusterSections, access.pages, url(here), here.name) : [];
  const types =
    (here &&
      access?.types.map((type) => ({
        text: pluralTitle(type),
        hint: type.apiVersion,
        keywords: type.shortNames.join(" "),
        target: `${url(here)}/resources/${segment(type.id)}`,
      }))) ??
    [];
  const all = [
    ...pages,
    ...types,
    ...clusters.map((cluster) => ({ text: cluster.name, hint: "Cluster", target: url(cluster) })),
    ...entries,
    ...objects.flatMap((query) => query.data ?? []),
  ];
  const status = objects.some((query) => query.isPending)
    ? "Searching objects…"
    : `Searched objects in ${objects.filter((query) => query.isSuccess).length} of ${clusters.length} clusters.`;
  return (
    <Results
      {...rest}
      entries={all}
      {...(searched.length > 0 && { status: [rest.status, status].filter(Boolean).join(" ") })}
    />
  );
}

function Results({ text, setText, entries, onClose, placeholder, status }: ResultsProps) {
  const id = useId();
  const navigate = useNavigate();
  const [position, setPosition] = useState(0);
  const phrase = text.trim().toLowerCase();
  const terms = phrase.split(/\s+/);
  const matches = entries.filter((entry) =>
    terms.every((term) => `${entry.text} ${entry.hint} ${entry.keywords ?? ""}`.toLowerCase().includes(term)),
  );
  const rank = ({ text }: Entry) => (text.toLowerCase() === phrase ? 0 : text.toLowerCase().startsWith(phrase) ? 1 : 2);
  // Staff find the clusters of the open organization twice.
  const targets = new Set<unknown>();
  const isFirst = ({ text, target }: Entry) =>
    typeof target !== "string" || (!targets.has(text + target) && targets.add(text + target));
  const shown = matches
    .filter(isFirst)
    .sort((a, b) => rank(a) - rank(b))
    .slice(0, MAX_RESULTS);
  const active = Math.min(position, shown.length - 1);
  useEffect(() => {
    document.getElementById(`${id}-${active}`)?.scrollIntoView({ block: "nearest" });
  }, [id, active]);
  const choose = ({ target }: Entry) => {
    onClose();
    if (typeof target === "string") void navigate({ href: target });
    else target();
  };
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.key === "Enter" && shown[active]) choose(shown[active]);
    else if (event.key === "ArrowDown" || event.key === "ArrowUp")
      setPosition((active + (event.key === "ArrowUp" ? shown.length - 1 : 1)) % Math.max(1, shown.length));
    else return;
    event.preventDefault();
  };
  return (
    <>
      <input
        role="combobox"
        aria-label="Search"
        aria-expanded={shown.length > 0}
        aria-controls={id}
        aria-autocomplete="list"
        aria-activedescendant={active < 0 ? undefined : `${id}-${active}`}
        placeholder={placeholder}
        autoComplete="off"
        spellCheck={false}
        value={text}
        onChange={(event) => {
          setText(event.target.value);
          setPosition(0);
        }}
        onKeyDown={onKeyDown}
      />
      <div role="listbox" id={id} aria-label="Results" hidden={shown.length === 0}>
        {shown.map((entry, index) => (
          // biome-ignore lint/a11y: The search field keeps the focus, and handles the keys.
          <div
            key={index}
            role="option"
            id={`${id}-${index}`}
            aria-selected={index === active}
            onClick={() => choose(entry)}
            onPointerMove={() => setPosition(index)}
          >
            <span>{entry.text}</span> <span className="hint">{entry.hint}</span>
          </div>
        ))}
      </div>
      <p className="hint" role="status">
        {shown.length === 0 && "No results. "}
        {status ?? "Use the arrow keys to select, Enter to open, and Escape to close."}
      </p>
    </>
  );
}
