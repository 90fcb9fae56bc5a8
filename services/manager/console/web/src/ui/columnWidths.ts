/** Sizes the columns of a table that renders only its visible rows, by their content. */

import { type RefObject, useLayoutEffect } from "react";

/** `content` is the width that shows everything, in pixels. A column that is `kept` is never cut for another. */
export type ColumnDemand = { content: number; kept: boolean };

/** A column that is cut below this width says nothing, so the table scrolls instead. */
const MIN_CUT_PX = 150;
/** Fits a name of 63 characters. */
const MAX_KEPT_PX = 520;

const sum = (values: readonly number[]) => values.reduce((total, value) => total + value, 0);

/** Returns the columns' widths. Spare room is shared in proportion, and missing room is taken from the widest. */
export function fitColumns(columns: readonly ColumnDemand[], available: number): number[] {
  const cutAt = (limit: number) => columns.map(({ content, kept }) => Math.min(content, kept ? MAX_KEPT_PX : limit));
  let limit = Math.ceil(available);
  while (limit > MIN_CUT_PX && sum(cutAt(limit)) > available) limit -= 1;

  const widths = cutAt(limit);
  const scale = Math.max(1, available / sum(widths));
  return widths.map((width) => width * scale);
}

/** Keeps the table in `frame` fitted. Columns only grow, so that they do not jump back and forth during scrolling. */
export function useColumnWidths(frame: RefObject<HTMLElement | null>): void {
  useLayoutEffect(() => {
    const element = frame.current;
    const table = element?.querySelector("table");
    if (!element || !table) return;

    const widest = new Map<string, number>();
    const refit = () => {
      const { clientWidth, scrollLeft } = element;
      if (clientWidth === 0) return;

      // The browser's automatic layout measures the rows that are rendered now.
      const headers = [...table.querySelectorAll<HTMLElement>("thead th")];
      for (const header of headers) header.style.width = "";
      Object.assign(table.style, { tableLayout: "auto", width: "max-content" });
      const demands = headers.map((header) => {
        const title = header.textContent.trim();
        const content = Math.max(widest.get(title) ?? 0, Math.ceil(header.getBoundingClientRect().width));
        widest.set(title, content);
        return { content, kept: header.classList.contains("kept") };
      });

      const widths = fitColumns(demands, clientWidth);
      for (const [index, header] of headers.entries()) header.style.width = `${Math.floor(widths[index] ?? 0)}px`;
      Object.assign(table.style, { tableLayout: "fixed", width: "100%" });
      element.scrollLeft = scrollLeft;
    };

    // Cells also change by themselves, when their own data arrives.
    const changes = new MutationObserver(refit);
    changes.observe(table, { childList: true, characterData: true, subtree: true });
    // Fitting can add a scroll bar, and a resize observer must not cause a resize in its own frame.
    const sizes = new ResizeObserver(() => requestAnimationFrame(refit));
    sizes.observe(element);
    refit();
    return () => {
      changes.disconnect();
      sizes.disconnect();
    };
  }, [frame]);
}
