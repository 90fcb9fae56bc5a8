/** A YAML editor, built on CodeMirror. Import it from `lazy.tsx`. */

import "./constructedStyles";
import { autocompletion } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { lintKeymap } from "@codemirror/lint";
import { search, searchKeymap } from "@codemirror/search";
import { Compartment, EditorState, type Extension, Transaction } from "@codemirror/state";
import { EditorView, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { useEffect, useEffectEvent, useLayoutEffect, useRef } from "react";

type Props = {
  label: string;
  value: string;
  /** Without it, the text is read-only. */
  onChange?: ((value: string) => void) | undefined;
  /** Adds completion sources and linters. Memoize it. */
  extensions?: Extension | undefined;
};

const highlighting = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--link)" },
  { tag: tags.string, color: "var(--good)" },
  { tag: tags.comment, color: "var(--soft)", fontStyle: "italic" },
  { tag: [tags.meta, tags.labelName, tags.typeName], color: "var(--busy)" },
]);

const surface = { background: "var(--card)", color: "var(--ink)" };
const theme = EditorView.theme({
  "&": { ...surface, maxHeight: "max(20rem, 100dvh - 22rem)", fontSize: "0.87rem" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "var(--mono)", lineHeight: "1.55" },
  ".cm-content": { caretColor: "var(--ink)", minHeight: "12rem" },
  ".cm-gutter": { minHeight: "12rem" },
  ".cm-gutters": { background: "var(--paper)", color: "var(--soft)", borderColor: "var(--line)" },
  // The default underline is a `data:` image, which the content security policy blocks.
  ".cm-content .cm-lintRange": {
    backgroundImage: "none",
    textDecoration: "underline wavy var(--bad)",
    textDecorationSkipInk: "none",
  },
  ".cm-panels": surface,
  ".cm-textfield": { ...surface, width: "auto" },
  ".cm-button": { ...surface, borderColor: "var(--line)" },
  ".cm-tooltip": { ...surface, border: "1px solid var(--line)", borderRadius: "6px", boxShadow: "var(--shade)" },
  ".cm-tooltip.cm-completionInfo": { whiteSpace: "pre-line", maxHeight: "16rem", overflow: "hidden" },
  ".cm-tooltip-autocomplete ul li[aria-selected]": { background: "var(--brand)", color: "var(--brand-ink)" },
});

const configurable = new Compartment();

export default function Editor({ label, value, onChange, extensions }: Props) {
  const host = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(undefined);
  const onEdit = useEffectEvent((text: string) => text !== value && onChange?.(text));
  const initialText = useEffectEvent(() => value);
  const readOnly = !onChange;
  useEffect(() => {
    if (!host.current) return;
    const created = new EditorView({
      parent: host.current,
      doc: initialText(),
      extensions: [
        lineNumbers(),
        history(),
        search({ top: true }),
        autocompletion(),
        yaml(),
        syntaxHighlighting(highlighting),
        theme,
        keymap.of([...defaultKeymap, ...historyKeymap, ...searchKeymap, ...lintKeymap]),
        EditorView.updateListener.of((update) => update.docChanged && onEdit(update.state.doc.toString())),
        configurable.of([]),
      ],
    });
    view.current = created;
    return () => created.destroy();
  }, []);
  useEffect(() => {
    const attributes = EditorView.contentAttributes.of({ "aria-label": label, tabindex: "0" });
    view.current?.dispatch({
      effects: configurable.reconfigure([attributes, EditorState.readOnly.of(readOnly), extensions ?? []]),
    });
  }, [label, readOnly, extensions]);
  // A passive effect could run after the next keystroke, and would then undo it.
  useLayoutEffect(() => {
    const old = view.current?.state.doc.toString();
    if (old === undefined || old === value) return;
    // Replace only the part that differs, so that the cursor and the scroll position stay.
    const shorter = Math.min(old.length, value.length);
    let [from, kept] = [0, 0];
    while (from < shorter && old[from] === value[from]) from++;
    while (kept < shorter - from && old.at(-1 - kept) === value.at(-1 - kept)) kept++;
    const changes = { from, to: old.length - kept, insert: value.slice(from, value.length - kept) };
    view.current?.dispatch({ changes, annotations: Transaction.addToHistory.of(false) });
  }, [value]);
  return <div className="editor" ref={host} />;
}
