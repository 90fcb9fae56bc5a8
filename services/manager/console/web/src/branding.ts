/** The operator's name, look and links. Not here: showing them (`pages/Brand.tsx`). */

import { useQuery } from "@tanstack/react-query";
import { request } from "./api/http";
import type { Branding } from "./api/types";

const KEY = "roadstead-branding";

/** The stored copy avoids a flash of the default look, and keeps the link to the status page during an outage. */
function stored(): Branding {
  try {
    return JSON.parse(localStorage.getItem(KEY) ?? "{}") ?? {};
  } catch {
    return {};
  }
}

async function load(): Promise<Branding> {
  const branding = await request<Branding>("/branding");
  try {
    localStorage.setItem(KEY, JSON.stringify(branding));
  } catch {
    // Without storage, the next page starts with the default look.
  }
  return branding;
}

export function useBranding(): Branding & { name: string } {
  // The key makes a change in Admin apply at once.
  const { data } = useQuery({
    queryKey: ["resource", "/branding"],
    queryFn: load,
    initialData: stored,
    initialDataUpdatedAt: 0,
    staleTime: 300_000,
  });
  return { ...data, name: data.name ?? "Roadstead" };
}

/** Returns the CSS variables for an accent color. They limit its lightness, so that text stays readable (WCAG AA). */
export function accentVariables(color: string): Record<string, string> {
  const shade = (lightness: string, chroma = "c") => `oklch(from ${color} ${lightness} ${chroma} h)`;
  return {
    "--brand": shade("clamp(0.4, l, 0.5)"),
    "--brand-hover": shade("0.36"),
    "--brand-back": `light-dark(${shade("0.95", "min(c, 0.02)")}, ${shade("0.29", "min(c, 0.04)")})`,
    "--link": `light-dark(${shade("min(l, 0.46)")}, ${shade("0.8", "min(c, 0.1)")})`,
    "--focus": `light-dark(${shade("0.55")}, ${shade("0.75")})`,
  };
}
