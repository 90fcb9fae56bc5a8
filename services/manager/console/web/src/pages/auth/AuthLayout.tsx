import type { ReactNode } from "react";
import { Brand, BrandLinks, PageTitle } from "../Brand";

/** Layout of the pages shown before signing in. */
export function AuthLayout({ title, children }: { title: string; children: ReactNode }) {
  return (
    <main className="auth-layout">
      <PageTitle parts={[title]} />
      <div className="auth-layout-card">
        <p className="brand">
          <Brand />
        </p>
        <h1>{title}</h1>
        {children}
        <BrandLinks />
      </div>
    </main>
  );
}
