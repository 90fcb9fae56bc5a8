import { useState } from "react";
import { useCollection } from "../../kube/hooks";
import { SelectField, TextField } from "../../ui/basics";
import { useSearchParam } from "../../ui/search";
import { useCluster } from "./context";
import { ALL_NAMESPACES, selectedNamespace } from "./selection";

/** The value of the option that opens a text field. It is not a valid name. */
const OTHER = "?";

/** Returns the selected namespace, or `undefined` for all. It is kept in the URL for links and the back button. */
export function useNamespace(): string | undefined {
  return selectedNamespace(useSearchParam("namespace")[0], useCluster().ownNamespaces);
}

export function NamespaceSelect() {
  const [chosen, [, choose], { ownNamespaces }] = [useNamespace(), useSearchParam("namespace"), useCluster()];
  const [isTyping, setTyping] = useState(false);
  const namespaces = useCollection("/api/v1/namespaces");
  // A user with access to some namespaces may not list them. Role bindings can give access beyond `ownNamespaces`.
  const isForbidden = namespaces.error?.status === 403;
  if (isTyping || (isForbidden && ownNamespaces.length === 0)) {
    return (
      <form
        onSubmit={(event) => {
          event.preventDefault();
          choose(String(new FormData(event.currentTarget).get("namespace")).trim());
          setTyping(false);
        }}
      >
        <TextField compact key={chosen} label="Namespace" name="namespace" defaultValue={isTyping ? "" : chosen} autoFocus={isTyping} placeholder="Type a name, then Enter" />
      </form>
    );
  }
  const names = new Set([...ownNamespaces, ...namespaces.items.map((one) => one.metadata.name)]);
  if (chosen) names.add(chosen);
  const all = ownNamespaces.length > 0 ? ALL_NAMESPACES : "";
  const options = [...names].sort().map((name) => ({ value: name, text: name }));
  if (!isForbidden || !chosen) options.unshift({ value: all, text: "All" });
  if (isForbidden) options.push({ value: OTHER, text: "Other…" });
  return (
    <SelectField
      compact
      label="Namespace"
      value={chosen ?? all}
      options={options}
      onChange={({ target: { value } }) => (value === OTHER ? setTyping(true) : choose(value))}
    />
  );
}
