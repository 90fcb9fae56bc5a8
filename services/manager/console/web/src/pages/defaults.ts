/** The values that apply where a setting is unset, and the choices that the fleet offers. */

import { queryOptions, useQuery, useSuspenseQuery } from "@tanstack/react-query";
import * as calls from "../api/calls";
import type { Defaults, MachineType, Version } from "../api/types";
import { useRights } from "../rights";

export const defaultsQuery = (org: string) =>
  queryOptions({ queryKey: ["defaults", org], queryFn: () => calls.defaults(org), staleTime: 60_000 });

/** Suspends the page until they are loaded, so that it never shows a wrong value. */
export function useDefaults(): Defaults {
  const { org } = useRights();
  return useSuspenseQuery(defaultsQuery(org)).data;
}

/** Returns the machine types of one provider, or of all. */
export function useMachineTypes(provider?: string | null): MachineType[] {
  const types = useQuery({ queryKey: ["machine-types"], queryFn: calls.machineTypes }).data ?? [];
  return types.filter((type) => !provider || type.provider === provider);
}

export const useVersions = (): Version[] => useQuery({ queryKey: ["versions"], queryFn: calls.versions }).data ?? [];
