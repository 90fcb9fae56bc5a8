import { Link, useRouter } from "@tanstack/react-router";
import { asApiError } from "../api/http";
import { Button, Empty, ProblemNote } from "../ui/basics";

/** Shown instead of a page that failed to load. */
export function Failed({ error }: { error: unknown }) {
  const router = useRouter();
  return (
    <main className="narrow">
      <ProblemNote
        error={asApiError(error)}
        action={
          // After a console upgrade the old chunks no longer exist, so a full reload is needed.
          <Button onClick={() => (error instanceof TypeError ? location.reload() : void router.invalidate())}>
            Try again
          </Button>
        }
      />
    </main>
  );
}

export function NotFound() {
  return (
    <main className="narrow">
      <Empty title="Page not found">
        <p>It may have been deleted or renamed, or you may not have access to it.</p>
        <Link to="/" className="button">
          Back to the start
        </Link>
      </Empty>
    </main>
  );
}
