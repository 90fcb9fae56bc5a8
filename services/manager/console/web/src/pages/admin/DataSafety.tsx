/** The brake, the stops with their commands, and the safeguards' modes. */

import { useState } from "react";
import * as calls from "../../api/calls";
import type { FleetStatus } from "../../api/types";
import { forConsole } from "../../api/wording";
import { Button, Card, Note, TextField } from "../../ui/basics";
import type { FieldSpec } from "../../ui/fields";
import { ConfirmDialog, FormDialog } from "../../ui/overlays";
import { refreshFleet } from "../Polled";
import { ResourceCard } from "../Resource";
import { StopRemedy } from "./Stops";

const safeguards: readonly FieldSpec[] = [
  ["fleet_owner", "Stop a copy of the fleet"],
  ["member_identity", "Refuse an old or cloned disk"],
  ["replica_digest", "Set aside a replica that differs"],
  ["backup_history", "Stop a replica that is behind its backup"],
  ["clock", "Ignore a wrong clock"],
].map(([name = "", label = ""]) => ({
  name,
  label,
  type: "switch",
  default: true,
  hint: "If this is off, a finding only raises its alert.",
}));

export function Safeguards() {
  return <ResourceCard title="Safeguards" path="/fleet/safeguards" fields={safeguards} editable />;
}

export function DataSafety({ status }: { status: FleetStatus }) {
  const { brake, findings = [], problems } = status;
  // A clock that was set back stops nothing, but can be confirmed too.
  const clockFindings = findings.filter(({ safeguard }) => safeguard === "clock");
  const actions = (
    <>
      {clockFindings.length > 0 && !clockFindings.some(({ remedy }) => remedy?.stop) && <ConfirmClock />}
      {!brake && <ApplyBrake />}
    </>
  );
  return (
    <Card title="Data safety" actions={actions}>
      {!brake && (
        <p>
          The brake is released. Apply it during an incident, so that nothing is purged, pruned or deleted in a cloud.
        </p>
      )}
      {problems.map(
        ({ message, remedy }) =>
          remedy && (
            <Note key={message} tone="bad">
              <p>{forConsole(message)}</p>
              <StopRemedy remedy={remedy} />
            </Note>
          ),
      )}
    </Card>
  );
}

function ApplyBrake() {
  const [reason, setReason] = useState("");
  return (
    <FormDialog
      title="Apply the brake"
      trigger={<Button>Apply brake</Button>}
      submit="Apply"
      onSubmit={() => calls.applyBrake(reason).then(refreshFleet)}
    >
      <p>Clusters keep serving. Backups grow without a limit, and machines that would be deleted keep costing money.</p>
      <TextField
        name="reason"
        label="Reason"
        required
        maxLength={200}
        value={reason}
        onChange={(event) => setReason(event.target.value)}
      />
    </FormDialog>
  );
}

function ConfirmClock() {
  return (
    <ConfirmDialog
      title="Confirm the manager's clock?"
      trigger={<Button>Confirm clock</Button>}
      confirm="Confirm"
      onConfirm={() => calls.confirmClock().then(refreshFleet)}
    >
      If the manager's clock agrees with this computer's, it becomes the fleet's time. Everything that has expired by
      then is deleted.
    </ConfirmDialog>
  );
}
