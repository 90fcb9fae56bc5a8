/** Lets a page render into a place of the layout around it, while it keeps its own context. */

import { createContext, type ReactNode, useContext, useState } from "react";
import { createPortal } from "react-dom";

type SlotState = readonly [HTMLElement | null, (element: HTMLElement | null) => void];

/** Returns the parts of one slot. `Provider` must enclose both the `Target` and each `Fill`. */
export function createSlot() {
  const Context = createContext<SlotState | undefined>(undefined);
  return {
    Provider: ({ children }: { children: ReactNode }) => (
      <Context value={useState<HTMLElement | null>(null)}>{children}</Context>
    ),
    Target: ({ className }: { className: string }) => <div className={className} ref={useContext(Context)?.[1]} />,
    Fill: ({ children }: { children: ReactNode }) => {
      const element = useContext(Context)?.[0];
      return element && createPortal(children, element);
    },
  };
}
