// Generates TypeScript types for the schemas in the manager's OpenAPI document.
//
// OpenAPI 3.1 schemas are plain JSON Schema. The generators that read OpenAPI directly, such as `openapi-typescript`,
// need the JavaScript compiler API, which TypeScript 7 does not provide.

import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { compile } from "json-schema-to-typescript";

const input = new URL("../../../../docs/reference/openapi.json", import.meta.url);
const output = new URL("src/api/generated/", import.meta.url);

// The generator names each type after its key in `$defs`.
const document = JSON.parse(readFileSync(input, "utf8").replaceAll("#/components/schemas/", "#/$defs/"));
const types = await compile({ type: "object", $defs: document.components.schemas }, "Root", {
  additionalProperties: false,
  unreachableDefinitions: true,
  bannerComment: "// Generated from docs/reference/openapi.json by `npm run generate`. Do not edit.",
});
mkdirSync(output, { recursive: true });
const operations = Object.values(document.paths).flatMap((methods) =>
  Object.values(methods).map((one) => JSON.stringify(one.operationId)),
);
writeFileSync(new URL("schemas.ts", output), `${types}\nexport type OperationId = ${operations.join(" | ")};\n`);
