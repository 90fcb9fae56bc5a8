/** A terminal, built on xterm.js. Import it from `lazy.tsx`. */

import "./constructedStyles";
import { FitAddon } from "@xterm/addon-fit";
import { Terminal as Xterm } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";
import { useEffect, useEffectEvent, useRef } from "react";

type Props = {
  label: string;
  /** Called once, with the terminal at its initial size. Returns a function that disconnects. Change `key` to reconnect. */
  connect: (terminal: Xterm) => () => void;
};

export default function Terminal({ label, connect }: Props) {
  const host = useRef<HTMLDivElement>(null);
  const onOpen = useEffectEvent(connect);
  useEffect(() => {
    if (!host.current) return;
    const terminal = new Xterm({
      fontFamily: getComputedStyle(host.current).fontFamily,
      fontSize: 13,
      scrollback: 5000,
      screenReaderMode: true,
      minimumContrastRatio: 4.5,
      theme: { background: "#0f1c24", foreground: "#d9e5ec" },
      // A container's output must not be able to open pages.
      linkHandler: { activate: () => {} },
    });
    const fit = new FitAddon();
    terminal.loadAddon(fit);
    terminal.open(host.current);
    // The shell needs Tab, so the browser keeps Shift+Tab.
    terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
    fit.fit();
    terminal.focus();
    const disconnect = onOpen(terminal);
    const resizes = new ResizeObserver(() => fit.fit());
    resizes.observe(host.current);
    return () => {
      resizes.disconnect();
      disconnect();
      terminal.dispose();
    };
  }, []);
  return (
    <div role="group" aria-label={label}>
      <div className="terminal-frame">
        <div ref={host} />
      </div>
      <p className="hint">Press Shift+Tab to leave the terminal.</p>
    </div>
  );
}
