/**
 * Dialogs, menus and toasts, built on Base UI.
 *
 * Base UI provides keyboard and screen reader behavior that is hard to get right. It is unstyled, can be imported per
 * component (about 50 KB compressed here), and can be configured not to insert `<style>` elements. Radix dialogs and
 * Mantine insert them, which the content security policy (`style-src 'self'`) would block. React Aria's components are
 * about twice as large.
 */

import { AlertDialog } from "@base-ui/react/alert-dialog";
import { Dialog } from "@base-ui/react/dialog";
import { Menu } from "@base-ui/react/menu";
import { Toast } from "@base-ui/react/toast";
import { type ReactElement, type ReactNode, useId, useState } from "react";
import { asApiError } from "../api/http";
import { Button, Form } from "./basics";
import { useSubmit } from "./submit";
import { Icon } from "./icons";

type FormDialogProps = {
  title: string;
  /** The button that opens it. */
  trigger: ReactElement<Record<string, unknown>>;
  submit: string;
  /**
   * The dialog closes on success, unless this returns "continue". Errors appear in the dialog, or as a toast if it was
   * closed in the meantime.
   */
  onSubmit: (form: FormData) => Promise<void | "continue">;
  onOpen?: () => void;
  /** Makes room for a diff or a table. */
  wide?: boolean;
  children: ReactNode;
};

/** A dialog that contains a form. The fields are reset each time it opens. */
export function FormDialog({ title, trigger, submit, onSubmit, onOpen, wide, children }: FormDialogProps) {
  const [open, setOpen] = useState(false);
  const form = useSubmit(onSubmit, () => setOpen(false), showErrorToast);
  return (
    <Dialog.Root
      open={open}
      onOpenChange={(next) => {
        form.reset();
        if (next) onOpen?.();
        setOpen(next);
      }}
    >
      <Dialog.Trigger render={trigger} />
      <Dialog.Portal>
        <Dialog.Backdrop className="backdrop" />
        <Dialog.Popup className={wide ? "dialog wide" : "dialog"}>
          <Dialog.Title>{title}</Dialog.Title>
          <Form
            form={form}
            buttons={
              <div className="dialog-buttons">
                <Dialog.Close render={<Button>Cancel</Button>} />
                <Button variant="primary" type="submit" busy={form.busy}>
                  {submit}
                </Button>
              </div>
            }
          >
            {children}
          </Form>
        </Dialog.Popup>
      </Dialog.Portal>
    </Dialog.Root>
  );
}

type ConfirmProps = {
  title: string;
  trigger: ReactElement<Record<string, unknown>>;
  confirm: string;
  /** Text that the user must type to confirm. Use it for actions that destroy important data. */
  typed?: string;
  onConfirm: () => Promise<void>;
  children: ReactNode;
};

/** Asks for confirmation before an irreversible action. */
export function ConfirmDialog({ title, trigger, confirm, typed, onConfirm, children }: ConfirmProps) {
  const id = useId();
  const [open, setOpen] = useState(false);
  const [text, setText] = useState("");
  const form = useSubmit(onConfirm, () => setOpen(false), showErrorToast);
  const allowed = typed === undefined || text.trim() === typed;
  return (
    <AlertDialog.Root
      open={open}
      onOpenChange={(next) => {
        form.reset();
        setText("");
        setOpen(next);
      }}
    >
      <AlertDialog.Trigger render={trigger} />
      <AlertDialog.Portal>
        <AlertDialog.Backdrop className="backdrop" />
        <AlertDialog.Popup className="dialog">
          <AlertDialog.Title>{title}</AlertDialog.Title>
          <AlertDialog.Description render={<div />}>{children}</AlertDialog.Description>
          <Form
            form={form}
            buttons={
              <div className="dialog-buttons">
                <AlertDialog.Close render={<Button>Cancel</Button>} />
                <Button variant="danger" type="submit" busy={form.busy} disabled={!allowed}>
                  {confirm}
                </Button>
              </div>
            }
          >
            {typed !== undefined && (
              <div className="field">
                <label htmlFor={id}>
                  Type <code>{typed}</code> to confirm
                </label>
                <input
                  id={id}
                  value={text}
                  autoComplete="off"
                  spellCheck={false}
                  onChange={(event) => setText(event.target.value)}
                />
              </div>
            )}
          </Form>
        </AlertDialog.Popup>
      </AlertDialog.Portal>
    </AlertDialog.Root>
  );
}

export type MenuEntry = { text: string; onSelect: () => void; checked?: boolean } | "separator" | { heading: string };

export function DropMenu({ trigger, entries }: { trigger: ReactElement<Record<string, unknown>>; entries: MenuEntry[] }) {
  return (
    <Menu.Root modal={false}>
      <Menu.Trigger render={trigger} />
      <Menu.Portal>
        <Menu.Positioner className="menu-positioner" sideOffset={6} align="end">
          <Menu.Popup className="menu">
            {entries.map((entry, index) => {
              if (entry === "separator") return <Menu.Separator key={index} className="menu-separator" />;
              if ("heading" in entry) {
                return (
                  <div key={index} className="menu-heading">
                    {entry.heading}
                  </div>
                );
              }
              return (
                <Menu.Item key={index} className="menu-item" onClick={entry.onSelect}>
                  <span className="menu-check">{entry.checked && <Icon name="check" />}</span>
                  {entry.text}
                  {entry.checked && <span className="visually-hidden">, selected</span>}
                </Menu.Item>
              );
            })}
          </Menu.Popup>
        </Menu.Positioner>
      </Menu.Portal>
    </Menu.Root>
  );
}

/** Global toast queue, rendered by {@link Toasts}. */
const toasts = Toast.createToastManager();

export function showToast(title: string, description?: string): void {
  toasts.add({ title, ...(description && { description }), timeout: 5000 });
}

/** Shows a toast that stays until the user closes it. */
export function showWarningToast(title: string, description: string): void {
  toasts.add({ title, description, type: "bad", priority: "high", timeout: 0 });
}

export function showErrorToast(thrown: unknown): void {
  const error = asApiError(thrown);
  toasts.add({ title: error.title, description: error.detail, type: "bad", priority: "high", timeout: 10_000 });
}

export function Toasts() {
  return (
    <Toast.Provider toastManager={toasts} limit={3}>
      <Toast.Portal>
        <Toast.Viewport className="toasts">
          <ToastList />
        </Toast.Viewport>
      </Toast.Portal>
    </Toast.Provider>
  );
}

function ToastList() {
  const { toasts } = Toast.useToastManager();
  return toasts.map((toast) => (
    <Toast.Root key={toast.id} toast={toast} className={`toast ${toast.type ?? ""}`}>
      <div>
        <Toast.Title className="toast-title" />
        <Toast.Description className="toast-text" />
      </div>
      <Toast.Close className="button quiet" aria-label="Close">
        <Icon name="close" />
      </Toast.Close>
    </Toast.Root>
  ));
}
