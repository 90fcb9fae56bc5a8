/** Converts objects to and from YAML. The library is large, so import this only from code that loads on demand. */

import { parseAllDocuments, type ScalarTag, stringify } from "yaml";
import type { AnyObject } from "./types";

/** Returns YAML without `managedFields`, like kubectl. Strings such as `on` are quoted, because kubectl reads YAML 1.1. */
export function toYaml(object: AnyObject): string {
  const { managedFields: _, ...metadata } = object.metadata;
  return stringify(
    { ...object, metadata },
    { compat: "yaml-1.1", lineWidth: 0, aliasDuplicateObjects: false, indentSeq: false, sortMapEntries: true },
  );
}

/** kubectl reads a file mode such as 0644 as octal. YAML 1.2 would read it as decimal. */
const octal: ScalarTag = {
  tag: "tag:yaml.org,2002:int",
  default: true,
  test: /^0[0-7]+$/,
  resolve: (digits) => Number.parseInt(digits, 8),
};

/** Returns the syntax tree of each document, with its errors. */
export const parseDocuments = (text: string) =>
  parseAllDocuments(text, { merge: true, customTags: (tags) => [octal, ...tags] });

/** Returns the documents of `text` that are not empty. Throws the first syntax error. */
export function fromYaml(text: string): unknown[] {
  return parseDocuments(text).flatMap((document) => {
    if (document.errors[0]) throw document.errors[0];
    const value: unknown = document.toJS();
    return value === null ? [] : [value];
  });
}
