/** Puts the console's labels and pages in place of the CLI commands and API fields that the servers' messages name. Pure. */

/** The checkboxes of the request fields that each lift one rule of a copy. The CLI has flags of the same names. */
export const CONSENT_LABELS = {
  run_jobs: "Run Jobs",
  share_volumes: "Share volumes",
  replace_lost_volumes: "Replace lost volumes",
  allow_inconsistent_volumes: "Allow inconsistent volumes",
};
export type ConsentFlag = keyof typeof CONSENT_LABELS;
export const CONSENT_FLAGS = Object.keys(CONSENT_LABELS) as ConsentFlag[];

const RULES: readonly (readonly [RegExp, string])[] = [
  ...CONSENT_FLAGS.map((flag): [RegExp, string] => [
    new RegExp(`--${flag.replaceAll("_", "-")}`, "g"),
    `“${CONSENT_LABELS[flag]}”`,
  ]),
  [/config\.autoscaling\.min_size/g, "“Minimum machines”"],
  [/\ballow_local_volume_loss\b/g, "“Allow deleting local volumes”"],
  [/\bmax_unavailable\b/g, "“Missing machines during a replacement”"],
  [/\bdrain_timeout_seconds\b/g, "“Wait for a blocked drain”"],
  [/use on_demand or spot_or_on_demand/g, "choose “On demand” or “Spot, or else on demand”"],
  [/setting allowed_cloud_resources/g, "“Cloud resources”, under Settings"],
  [/confinement\.internal_load_balancers/g, "“Make all load balancers internal”"],
  [/\ballowed_sources\b/g, "allowed sources"],

  [/in the console or with `roadstead cluster wake`/g, "on its overview"],
  [/`roadstead cluster resume[^`]*`/g, "“Resume held work”, under Workloads,"],
  [/with `roadstead nodepool boot-log[^`]*`/g, "on the pool's page"],
  [/see `roadstead billing quotas`/g, "see Billing"],
  [/in the console or with `roadstead account [^`]*`/g, "under Account and security"],
  [/run `roadstead cluster volume approve-handover[^`]*`/g, "approve the handover"],
  [/run `roadstead fleet org notify-retained-volumes`/g, "choose “Notify admins”"],
  [/see `roadstead org retained-volume`/g, "see its Deleted clusters"],
  [/run `roadstead fleet finalize`/g, "finalize the upgrade"],
  [/run `roadstead cell drain[^`]*`/g, "drain the cell"],
  [/with `roadstead fleet token create[^`]*`/g, "with an enrollment token"],
];

/** A command that has no counterpart in the console stays. */
export function forConsole(message: string): string {
  const quotaName = (name: string) => name.replace(/_(gib|mib)$/, "").replaceAll("_", " ");
  return RULES.reduce((text, [pattern, words]) => text.replace(pattern, words), message).replace(
    /(?<=quota for )[a-z_]+/g,
    quotaName,
  );
}

/** An apply answers a value of a wrong type with status 500, as upstream does. Returns the cause if `message` is that answer. */
export function wrongTypeMessage(message: string): string | undefined {
  const cause = /^failed to create typed patch object .*?\): (.*)/s.exec(message)?.[1];
  return cause?.replace(
    /: expected string, got &value\.valueUnstructured\{Value:([\w.+-]+)\}/g,
    " must be a string. Put $1 in quotes.",
  );
}
