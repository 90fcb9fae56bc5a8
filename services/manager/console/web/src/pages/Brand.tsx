/** Shows the operator's name, logo, color and links. */

import { useLayoutEffect } from "react";
import { accentVariables, useBranding } from "../branding";
import { Icon } from "../ui/icons";

/** The logo and the name. Every page has it once, so it also sets the page's color and icon. */
export function Brand({ nameClass }: { nameClass?: string }) {
  const { name, logo, accent_color } = useBranding();
  useLayoutEffect(() => {
    const { style } = document.documentElement;
    const variables = Object.entries(accent_color ? accentVariables(accent_color) : {});
    for (const [variable, value] of variables) style.setProperty(variable, value);
    return () => {
      for (const [variable] of variables) style.removeProperty(variable);
    };
  }, [accent_color]);
  useLayoutEffect(() => {
    document.querySelector("link[rel=icon]")?.setAttribute("href", logo ?? "/anchor.svg");
  }, [logo]);
  return (
    <>
      {logo ? <img src={logo} alt="" /> : <Icon name="anchor" />} <span className={nameClass}>{name}</span>
    </>
  );
}

export function BrandLinks() {
  const { support_url, status_url, terms_url, privacy_url } = useBranding();
  const all = { Support: support_url, Status: status_url, Terms: terms_url, Privacy: privacy_url };
  const links = Object.entries(all).flatMap(([text, url]) => (url ? [{ text, url }] : []));
  if (links.length === 0) return null;
  return (
    <nav className="brand-links" aria-label="About this service">
      {links.map(({ text, url }) => (
        <a key={text} href={url} rel="noreferrer" target="_blank">
          {text}
        </a>
      ))}
    </nav>
  );
}

export function PageTitle({ parts }: { parts: readonly (string | undefined)[] }) {
  return <title>{[...parts, useBranding().name].filter(Boolean).join(" · ")}</title>;
}
