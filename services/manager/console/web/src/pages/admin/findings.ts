/** Reads the arguments of a finding's command from its message. The manager writes the start of each message. */

export type Disk = { id: string; host: string; isCopy: boolean };

/** Returns the member and the disks for `roadstead fleet choose-disk`. The disk in use comes first, if it is known. */
export function diskConflict(message: string): { role: string; name: string; disks: Disk[] } | undefined {
  const match = /^(\w+) ([\w-]+): disk (\w+) on (.*) is an old or cloned copy of (?:disk (\w+) on (.*), and )?/.exec(
    message,
  );
  if (!match) return undefined;

  const [, role = "", name = "", copy = "", copyHost = "", original, originalHost = ""] = match;
  const disks = original ? [{ id: original, host: originalHost, isCopy: false }] : [];
  return { role, name, disks: [...disks, { id: copy, host: copyHost, isCopy: true }] };
}

/** Returns the cluster for `roadstead fleet cluster accept-state`, if that command ends the finding. */
export function stateConflict(message: string): { organization: string; name: string } | undefined {
  const [, organization, name] = /^cluster ([\w-]+)\/([\w-]+) on .*fleet cluster accept-state/.exec(message) ?? [];
  return organization && name ? { organization, name } : undefined;
}
