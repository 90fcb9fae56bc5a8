/** The sign-ups that wait for an operator's decision. */

import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { request } from "../../api/http";
import type { PendingSignUp, SignUpDecision, SignUpPolicy } from "../../api/types";
import { Age, Button } from "../../ui/basics";
import { ConfirmDialog, showToast } from "../../ui/overlays";
import { refreshResources, ResourceTable } from "../Resource";

type DecisionProps = { path: string; signUp: PendingSignUp; verb: "Approve" | "Reject"; children: ReactNode };

function Decision({ path, signUp, verb, children }: DecisionProps) {
  const decide = async () => {
    const { email, notified } = await request<SignUpDecision>(`${path}/${signUp.organization}/${verb.toLowerCase()}`, {
      method: "POST",
    });
    showToast(
      notified ? `The decision was sent to ${email}` : `The decision is saved, but could not be sent to ${email}`,
    );
    await refreshResources();
  };
  const title = `${verb} the sign-up ${signUp.organization}`;
  return (
    <ConfirmDialog
      title={`${title}?`}
      trigger={
        <Button variant="quiet" aria-label={title}>
          {verb}
        </Button>
      }
      confirm={verb}
      onConfirm={decide}
    >
      {children}
    </ConfirmDialog>
  );
}

export default function PendingSignUps({ path: fleet }: { path: string }) {
  const path = `${fleet}/sign-ups`;
  const policy = useQuery({ queryKey: ["sign-up"], queryFn: () => request<SignUpPolicy>("/sign-ups") }).data;
  const empty = !policy?.enabled
    ? "People cannot sign up by themselves. The managers' configuration turns that on."
    : policy.requires_approval
      ? "New ones wait here for your decision."
      : "Sign-ups need no approval in this fleet.";
  return (
    <ResourceTable<PendingSignUp>
      isPage
      title="Sign-ups to review"
      empty={policy && empty}
      noun="sign-up"
      path={path}
      id={(signUp) => signUp.organization}
      columns={[
        ["Organization", (signUp) => signUp.organization],
        ["Email", (signUp) => signUp.email],
        ["Person", (signUp) => signUp.name],
        ["Network", (signUp) => signUp.network],
        ["Age", (signUp) => <Age of={signUp.created_at} />],
      ]}
      actions={(signUp) => (
        <>
          <Decision path={path} signUp={signUp} verb="Approve">
            The organization is created with the plan sign-up, and {signUp.email} becomes its admin.
          </Decision>
          <Decision path={path} signUp={signUp} verb="Reject">
            Nothing is created, and {signUp.email} is told. The sign-up counts against that mailbox until it is 30 days
            old.
          </Decision>
        </>
      )}
    />
  );
}
