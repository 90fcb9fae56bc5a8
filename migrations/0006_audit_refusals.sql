-- The party that caused a refused request. NULL for a change that was made. Refusals have a limit of their own, which is
-- divided between these parties, so that they cannot displace other events.
ALTER TABLE audit_events ADD COLUMN refusal_source TEXT;

CREATE INDEX IF NOT EXISTS audit_refusals_by_organization ON audit_events (organization_id)
    WHERE refusal_source IS NOT NULL;
