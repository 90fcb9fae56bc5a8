/** The layout that all areas share: a side bar of sections, the section's title and tabs, and the page. */

import { Link, useMatches } from "@tanstack/react-router";
import { type ReactNode, Suspense, useState } from "react";
import { Button, Empty, Loading } from "../ui/basics";
import { Icon } from "../ui/icons";
import { IsTitled, PageActions } from "../ui/layout";
import { createSlot } from "../ui/slot";
import { PageTitle } from "./Brand";
import { allowedSections, locate, type PageEntry, pageUrl, type Section } from "./navigation";

/** The places in the top bar that an area fills. */
export const MenuSlot = createSlot();
export const ClusterSlot = createSlot();
export const ConnectSlot = createSlot();

/**
 * Returns the URL of the page on the screen, without its first `depth` segments. The browser's location runs ahead of it
 * while the next page loads.
 */
export function useUrlBelow(depth: number): string {
  const pathname = useMatches({ select: (matches) => matches.at(-1)?.pathname ?? "" });
  return pathname.split("/").filter(Boolean).slice(depth).join("/");
}

type Props<Access> = {
  /** Names the area, such as a cluster's name. */
  name: string;
  /** The URL of the area, and its REST path. */
  root: string;
  path: string;
  sections: readonly Section<Access>[];
  access: Access;
  /** Query parameters that the links keep. */
  search?: Record<string, string | undefined>;
  /** Notes that every page of the area shows. */
  notes?: ReactNode;
  /** Replaces the page, for example while it cannot be loaded. */
  instead?: ReactNode;
  /** The page, if it has a route of its own. */
  children?: ReactNode;
};

const activeOptions = { exact: true, includeSearch: false };

export function Frame<Access>({
  name,
  root,
  path,
  sections,
  access,
  search = {},
  notes,
  instead,
  children,
}: Props<Access>) {
  const url = useUrlBelow(root.split("/").length - 1);
  const [isMenuOpen, setMenuOpen] = useState(false);
  const allowed = allowedSections(sections, access);
  const position = locate(sections, url);
  const isAllowed = position !== undefined && (position.page.needs?.(access) ?? true);
  const tabsOf = (section: Section<Access> | undefined) => section?.pages.filter((page) => !page.hidden) ?? [];
  const tabs = tabsOf(allowed.find((section) => section.title === position?.section.title));
  const isTitled = position?.isTab === true;

  const link = (page: PageEntry<Access>, isCurrent: boolean, content: ReactNode) => (
    <Link
      key={page.path}
      to={pageUrl(root, page.path)}
      search={search}
      activeOptions={activeOptions}
      aria-current={isCurrent ? "page" : undefined}
    >
      {content}
    </Link>
  );
  const sidebarLink = (section: Section<Access>) => {
    const [first] = tabsOf(section);
    const content = (
      <>
        <Icon name={section.icon} /> {section.title}
      </>
    );
    return first && link(first, section.title === position?.section.title, content);
  };

  const missing = (
    <Empty title={position ? "You have no access to this page" : "Page not found"}>
      <p>
        {position ? "Ask an admin of the organization if you need it." : "The link may be out of date."} The side bar
        has the pages that you can open.
      </p>
    </Empty>
  );
  const Page = position?.page.Page;
  const page =
    instead ?? (!isAllowed ? missing : Page && url === position.page.path ? <Page key={path} path={path} /> : children);
  return (
    <div className="with-sidebar">
      <PageTitle parts={[position?.page.title, name]} />
      <MenuSlot.Fill>
        <Button
          variant="quiet"
          icon="menu"
          aria-label="Menu"
          aria-expanded={isMenuOpen}
          onClick={() => setMenuOpen(!isMenuOpen)}
        />
      </MenuSlot.Fill>
      <div className={isMenuOpen ? "sidebar open" : "sidebar"}>
        {/* biome-ignore lint/a11y/useKeyWithClickEvents: Enter on a link also sends a click. */}
        <nav aria-label={`Pages of ${name}`} onClick={() => setMenuOpen(false)}>
          {allowed.map(sidebarLink)}
        </nav>
      </div>
      <main id="content">
        <PageActions.Provider>
          {notes}
          {isTitled && (
            <div className="heading">
              <h1>{position.section.title}</h1>
              <PageActions.Target className="actions" />
            </div>
          )}
          {isTitled && tabs.length > 1 && (
            <nav className="tabs" aria-label={`Tabs of ${position.section.title}`}>
              {tabs.map((tab) => link(tab, tab === position.page, tab.title))}
            </nav>
          )}
          <IsTitled value={isTitled}>
            <Suspense fallback={<Loading label="the page" />}>{page}</Suspense>
          </IsTitled>
        </PageActions.Provider>
      </main>
    </div>
  );
}
