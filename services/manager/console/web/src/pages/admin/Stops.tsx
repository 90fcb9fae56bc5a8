/** Shows the command that ends a stop, with its preview, and offers the same as a button. The manager has the texts. */

import { type ReactNode, useRef, useState } from "react";
import * as calls from "../../api/calls";
import type { FindingRemedy, QuorumRecoveryPlan, Stop } from "../../api/types";
import { useIdentity } from "../../session";
import { Button, Definitions } from "../../ui/basics";
import { RadioField } from "../../ui/controls";
import { ConfirmDialog, FormDialog, type Review, showWarningToast } from "../../ui/overlays";
import { refreshFleet } from "../Polled";

type RemedyProps = { remedy: FindingRemedy };
type StopAction = { label: string; confirm: string; run: (org: string, cluster: string) => Promise<unknown> };

const REBUILD: StopAction = { label: "Rebuild from backup", confirm: "Rebuild", run: calls.rebuildCluster };
const ACCEPT_STATE: StopAction = { label: "Accept state", confirm: "Accept", run: calls.acceptClusterState };

/** The commands that need no choice. A takeover has no button, because it needs all managers to be stopped. */
const ACTIONS: Partial<Record<Stop, StopAction>> = {
  brake: { label: "Release brake", confirm: "Release", run: calls.releaseBrake },
  "clock-jump": { label: "Confirm clock", confirm: "Confirm", run: calls.confirmClock },
  "replica-set-aside": { label: "Dismiss copy", confirm: "Dismiss", run: calls.dismissCopy },
  "behind-backup": REBUILD,
  "replica-replaced": REBUILD,
  "replicas-lost": REBUILD,
  "backup-conflict": ACCEPT_STATE,
  quarantined: { label: "Release cluster", confirm: "Release", run: calls.releaseCluster },
  "organization-quarantined": { label: "Release organization", confirm: "Release", run: calls.releaseOrganization },
};

/** The limit of one request. */
const MAX_SURVIVORS = 64;

export function StopRemedy({ remedy }: RemedyProps): ReactNode {
  const { operator } = useIdentity();
  const { stop, command } = remedy;
  const action = stop && ACTIONS[stop];
  return (
    <>
      {command && <Definitions rows={[["Command", <code key="command">{command}</code>], ...previewRows(remedy)]} />}
      {operator && (
        <div className="buttons">
          {stop === "disk-copy" && <ChooseDisk remedy={remedy} />}
          {stop === "replicas-tied" && <ChooseReplica remedy={remedy} />}
          {stop === "quorum-lost" && <RecoverQuorum remedy={remedy} />}
          {action && (
            <ConfirmAction action={action} remedy={remedy}>
              <Definitions rows={previewRows(remedy)} />
            </ConfirmAction>
          )}
          {remedy.can_accept_state && action !== ACCEPT_STATE && (
            <ConfirmAction action={ACCEPT_STATE} remedy={remedy}>
              The cluster continues from its replica instead, without the writes that only its backup has. Those can be
              forked or restored until they expire.
            </ConfirmAction>
          )}
        </div>
      )}
    </>
  );
}

function previewRows({ kept, lost }: FindingRemedy): (readonly [string, ReactNode])[] {
  return [
    ["Keeps", kept],
    ["Loses", lost],
  ];
}

function ConfirmAction({
  action: { label, confirm, run },
  remedy: { organization, cluster_name: cluster },
  children,
}: RemedyProps & { action: StopAction; children: ReactNode }): ReactNode {
  const subject = [organization, cluster].filter(Boolean).join("/");
  return (
    <ConfirmDialog
      title={subject ? `${label}: ${subject}` : label}
      trigger={<Button>{label}</Button>}
      confirm={confirm}
      {...(cluster && { typed: cluster })}
      onConfirm={() => run(organization ?? "", cluster ?? "").then(refreshFleet)}
    >
      {children}
    </ConfirmDialog>
  );
}

type ChoiceProps = RemedyProps & {
  noun: string;
  options: { value: string; text: string; hint?: string }[];
  choose: (value: string) => Promise<unknown>;
};

function Choice({ remedy, noun, options, choose }: ChoiceProps): ReactNode {
  const [chosen, setChosen] = useState("");
  return (
    <FormDialog
      title={`Choose the ${noun} to keep`}
      trigger={<Button>Choose {noun}</Button>}
      submit={`Use this ${noun}`}
      disabled={!chosen}
      onOpen={() => setChosen("")}
      onSubmit={() => choose(chosen).then(refreshFleet)}
    >
      <Definitions rows={previewRows(remedy)} />
      <RadioField label="Keep" options={options} value={chosen} onChange={setChosen} />
    </FormDialog>
  );
}

function ChooseDisk({ remedy }: RemedyProps): ReactNode {
  const options = (remedy.disks ?? []).map(({ id, host, is_copy }) => ({
    value: id,
    text: `${id} on ${host}`,
    hint: is_copy
      ? "The old or cloned disk, which lacks later writes. Stop the process on the other disk first."
      : "The disk that the fleet uses now.",
  }));
  const choose = (disk: string): Promise<void> => calls.chooseDisk(remedy.member_id ?? "", disk);
  return <Choice remedy={remedy} noun="disk" options={options} choose={choose} />;
}

function ChooseReplica({ remedy }: RemedyProps): ReactNode {
  const { organization, cluster_name: cluster, cells = [] } = remedy;
  const options = cells.map((cell) => ({ value: cell, text: `${organization}/${cluster} on ${cell}` }));
  const choose = (cell: string): Promise<unknown> => calls.chooseReplica(organization ?? "", cluster ?? "", cell);
  return <Choice remedy={remedy} noun="replica" options={options} choose={choose} />;
}

function RecoverQuorum({ remedy }: RemedyProps): ReactNode {
  const shown = useRef<QuorumRecoveryPlan["clusters"]>([]);

  const review = async (): Promise<Review> => {
    shown.current = [];
    shown.current = (await calls.previewQuorumRecovery()).clusters;
    const messages = shown.current.map(({ organization, name, survivor, obstacle, backup_revision }) => {
      if (!survivor) return `${organization}/${name} is skipped: ${obstacle}`;
      const backup = (backup_revision ?? 0) > survivor.revision ? ` Its backup has revision ${backup_revision}.` : "";
      return `${organization}/${name} continues from revision ${survivor.revision} on ${survivor.cell}.${backup}`;
    });
    return { needs_confirmation: true, messages };
  };

  const recover = async (): Promise<void> => {
    const survivors = shown.current.flatMap(({ survivor }) => survivor ?? []);
    for (let start = 0; start < survivors.length; start += MAX_SURVIVORS) {
      const { failures } = await calls.recoverQuorum(survivors.slice(start, start + MAX_SURVIVORS));
      for (const { cluster, reason } of failures) {
        showWarningToast(`${shown.current.find(({ id }) => id === cluster)?.name} was not recovered`, reason);
      }
    }
    await refreshFleet();
  };

  return (
    <ConfirmDialog
      title="Continue these clusters from a survivor?"
      trigger={<Button>Recover quorum</Button>}
      confirm="Recover"
      typed="recover"
      review={review}
      onConfirm={recover}
    >
      <p>Make sure that the lost cells are stopped, and keep them off.</p>
      <Definitions rows={previewRows(remedy)} />
    </ConfirmDialog>
  );
}
