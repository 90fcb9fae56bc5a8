/** The service's own name, look, links and sign-in. */

import { Card, CopyBlock } from "../../ui/basics";
import type { FieldSpec } from "../../ui/fields";
import { issuerFields } from "../commonFields";
import { ResourceCard } from "../Resource";

const link = (name: string, label: string, placeholder: string): FieldSpec => ({
  name,
  label,
  placeholder,
  rules: { type: "url" },
});

const brandingFields: readonly FieldSpec[] = [
  { name: "name", label: "Name", required: true, rules: { maxLength: 40 } },
  { name: "logo", label: "Logo", type: "image", empty: "The anchor", hint: "PNG, JPEG or WebP, at most 42 KiB." },
  {
    name: "accent_color",
    label: "Accent color",
    placeholder: "#0b5a78",
    empty: "Blue",
    rules: { pattern: "#[0-9a-fA-F]{6}", title: "Such as #0b5a78" },
    hint: "The console adjusts its lightness, so that text stays readable.",
  },
  link("support_url", "Support", "mailto:help@example.com"),
  link("status_url", "Status page", "https://status.example.com"),
  link("terms_url", "Terms of service", "https://example.com/terms"),
  link("privacy_url", "Privacy policy", "https://example.com/privacy"),
];

const providerFields = issuerFields([
  {
    name: "staff_groups",
    label: "Staff groups",
    type: "pairs",
    item: "group",
    keyLabel: "Name",
    valueLabel: "Role",
    options: [
      { value: "support", text: "Support" },
      { value: "operator", text: "Operator" },
    ],
    hint: "Everyone else is a customer. Removing or lowering a group signs out all staff who use this issuer.",
  },
]);

export default function Service({ path }: { path: string }) {
  return (
    <div className="settings">
      <ResourceCard
        title="Branding"
        description="The console shows all of this. Mail has the name and the links."
        path={`${path}/branding`}
        fields={brandingFields}
        editable
      />
      <ResourceCard
        title="Identity provider"
        description="Customers and staff sign in with your own OpenID Connect provider. Passwords keep working."
        path={`${path}/identity-provider`}
        fields={providerFields}
        editable
      />
      <Card title="Redirect URI">
        <p>Register this address at your provider:</p>
        <CopyBlock label="the redirect URI" text={`${location.origin}/api/v1/sso/_fleet/callback`} />
      </Card>
    </div>
  );
}
