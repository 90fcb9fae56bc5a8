/** Renders the pages of `tabs.ts`. */

import { Link, useParams } from "@tanstack/react-router";
import { type ReactNode, Suspense } from "react";
import * as calls from "../api/calls";
import { roleIn, useIdentity } from "../session";
import { Empty, Loading } from "../ui/basics";
import { useCluster } from "./cluster/context";
import { accountTabs, clusterTabs, fleetTabs, organizationTabs, type Tab, tabsFor } from "./tabs";

function TabContent({ tabs, path }: { tabs: readonly Tab[]; path: string }) {
  const { tab: slug } = useParams({ strict: false });
  const tab = tabs.find((one) => one.slug === slug);
  if (!tab) return <Empty title="This page does not exist, or your role has no access to it" />;
  return (
    <Suspense fallback={<Loading label="the page" />}>
      <tab.Page key={path} path={path} />
    </Suspense>
  );
}

type TabbedProps = { title: string; tabs: readonly Tab[]; path: string; link: (tab: Tab) => ReactNode };

function Tabbed({ title, tabs, path, link }: TabbedProps) {
  return (
    <main id="content">
      <div className="page-head">
        <h1>{title}</h1>
      </div>
      <nav className="tabs" aria-label={`Pages of ${title}`}>
        {tabs.map(link)}
      </nav>
      <TabContent tabs={tabs} path={path} />
    </main>
  );
}

export function ClusterTab() {
  const { org, cluster } = useCluster();
  return <TabContent tabs={tabsFor(clusterTabs, roleIn(useIdentity(), org))} path={calls.cluster(org, cluster.id)} />;
}

/** It is outside the organization's layout, because the billing role may not watch the organization's events. */
export function OrganizationTab() {
  const { org } = useParams({ from: "/app/organizations/$org/$tab" });
  const link = ({ slug, title }: Tab) => (
    <Link key={slug} to="/organizations/$org/$tab" params={{ org, tab: slug }}>
      {title}
    </Link>
  );
  return <Tabbed title={org} tabs={tabsFor(organizationTabs, roleIn(useIdentity(), org))} path={calls.org(org)} link={link} />;
}

export function FleetTab() {
  const link = ({ slug, title }: Tab) => (
    <Link key={slug} to="/service/$tab" params={{ tab: slug }}>
      {title}
    </Link>
  );
  return <Tabbed title="Service" tabs={useIdentity().operator ? fleetTabs : []} path="/fleet" link={link} />;
}

export function AccountTab() {
  const link = ({ slug, title }: Tab) => (
    <Link key={slug} to="/account/$tab" params={{ tab: slug }}>
      {title}
    </Link>
  );
  return <Tabbed title="Account" tabs={accountTabs} path="/session" link={link} />;
}
