import type { ReactNode } from "react";
import { Icon } from "../../ui/icons";

/** Layout of the pages shown before signing in. */
export function AuthLayout({ title, children }: { title: string; children: ReactNode }) {
  return (
    <main className="auth-layout">
      <div className="auth-layout-card">
        <p className="brand">
          <Icon name="anchor" /> Roadstead
        </p>
        <h1>{title}</h1>
        {children}
      </div>
    </main>
  );
}
