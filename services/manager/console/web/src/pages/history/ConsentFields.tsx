/** The checkboxes that lift the rules of a copy. */

import { useState } from "react";
import { CONSENT_FLAGS, CONSENT_LABELS, type ConsentFlag } from "../../api/wording";
import { CheckField } from "../../ui/controls";

/** The flags that are on, as fields of a request. */
export type Consent = Partial<Record<ConsentFlag, true>>;

const CONSEQUENCES: Record<ConsentFlag, string> = {
  run_jobs: "Jobs, CronJobs and one-off pods then run, even if their work is done or is running elsewhere.",
  share_volumes: "Pods can then change the data that another cluster keeps on storage such as NFS.",
  replace_lost_volumes: "Claims without their data get new, empty volumes, and their pods start on those.",
  allow_inconsistent_volumes: "A pod's volumes may then be from different moments. A database may not start on them.",
};

type Props = { relevant: readonly ConsentFlag[]; value: Consent; onChange: (value: Consent) => void };

export function ConsentFields({ relevant, value, onChange }: Props) {
  // A choice replaces the preview that made its flag relevant, and the user must still be able to take it back.
  const [kept, setKept] = useState<readonly ConsentFlag[]>([]);
  const offered = CONSENT_FLAGS.filter((flag) => relevant.includes(flag) || kept.includes(flag));
  const change = (flag: ConsentFlag, checked: boolean) => {
    const next = { ...value };
    if (checked) next[flag] = true;
    else delete next[flag];
    setKept(offered);
    onChange(next);
  };
  return offered.map((flag) => (
    <CheckField
      key={flag}
      label={CONSENT_LABELS[flag]}
      hint={CONSEQUENCES[flag]}
      checked={value[flag] ?? false}
      onChange={(checked) => change(flag, checked)}
    />
  ));
}
