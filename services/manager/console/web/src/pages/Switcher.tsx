/** Switches between clusters or organizations, with a search. The browser's own popover keeps the first page small. */

import { Link } from "@tanstack/react-router";
import { type KeyboardEvent, useId, useRef, useState } from "react";
import { Button } from "../ui/basics";
import { Icon } from "../ui/icons";

/** Typing narrows a longer list. */
const MAX_ENTRIES = 10;

type Props = {
  noun: string;
  current: string | undefined;
  names: readonly string[];
  urlOf: (name: string) => string;
  /** The page that lists all items. */
  all?: { text: string; url: string } | undefined;
};

/** Enter in the search opens the first link, and the arrow keys move through the links. */
function handleKey(event: KeyboardEvent<HTMLElement>): void {
  const stops = [...event.currentTarget.querySelectorAll<HTMLElement>("input, a")];
  const position = stops.indexOf(event.target as HTMLElement);
  if (event.key === "Enter" && position === 0) stops[1]?.click();
  else if (event.key === "ArrowDown") stops[position + 1]?.focus();
  else if (event.key === "ArrowUp") stops[position - 1]?.focus();
  else return;
  event.preventDefault();
}

export function Switcher({ noun, current, names, urlOf, all }: Props) {
  const id = useId();
  const popover = useRef<HTMLDivElement>(null);
  const [isOpen, setOpen] = useState(false);
  const [search, setSearch] = useState("");
  const [anchor, setAnchor] = useState<DOMRect>();

  const terms = search.toLowerCase().split(/\s+/);
  const matches = isOpen ? names.filter((name) => terms.every((term) => name.includes(term))) : [];
  const close = () => popover.current?.hidePopover();
  return (
    <>
      <Button
        variant="quiet"
        className="switcher"
        popoverTarget={id}
        onClick={({ currentTarget }) => setAnchor(currentTarget.getBoundingClientRect())}
      >
        {current && <span className="visually-hidden">{noun}: </span>}
        <span>{current ?? `${noun}s`}</span> <Icon name="chevron" />
      </Button>
      <div
        id={id}
        ref={popover}
        popover="auto"
        role="dialog"
        aria-label={`${noun}s`}
        className="menu switcher-popover"
        style={anchor && { top: anchor.bottom + 6, left: `min(${anchor.left}px, 100vw - var(--width))` }}
        onKeyDown={handleKey}
        onToggle={({ newState }) => {
          setOpen(newState === "open");
          setSearch("");
        }}
      >
        {isOpen && (
          <>
            <input
              type="search"
              autoFocus
              aria-label={`Search ${noun.toLowerCase()}s`}
              placeholder="Search"
              value={search}
              onChange={({ target }) => setSearch(target.value)}
            />
            {matches.slice(0, MAX_ENTRIES).map((name) => (
              <Link key={name} to={urlOf(name)} preload={false} className="menu-item" onClick={close}>
                <span className="menu-check">{name === current && <Icon name="check" />}</span>
                {name}
              </Link>
            ))}
            <p className="menu-heading" role="status">
              {matches.length === 0 && "Nothing matches."}
              {matches.length > MAX_ENTRIES &&
                `${(matches.length - MAX_ENTRIES).toLocaleString()} more. Type to narrow the list.`}
            </p>
            {all && (
              <Link to={all.url} activeOptions={{ exact: true }} className="menu-item" onClick={close}>
                <span className="menu-check" />
                {all.text}
              </Link>
            )}
          </>
        )}
      </div>
    </>
  );
}
