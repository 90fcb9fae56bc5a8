-- Held while a request with If-Match compares and changes a resource.
CREATE TABLE resource_locks (
    name       TEXT   NOT NULL PRIMARY KEY,
    holder     TEXT   NOT NULL,
    expires_ms BIGINT NOT NULL
);

-- The events that a webhook has not confirmed yet.
CREATE TABLE webhook_deliveries (
    webhook_id      TEXT   NOT NULL,
    event_id        TEXT   NOT NULL,
    organization_id TEXT   NOT NULL REFERENCES organizations (id) ON DELETE CASCADE,
    -- The body of the request.
    payload         TEXT   NOT NULL,
    attempts        BIGINT NOT NULL,
    due_ms          BIGINT NOT NULL,
    last_error      TEXT,
    PRIMARY KEY (webhook_id, event_id)
);

-- The time at which the operation's end was queued for its organization's webhooks.
ALTER TABLE operations ADD COLUMN published_ms BIGINT;

CREATE INDEX operations_to_publish ON operations (organization_id, finished_ms) WHERE published_ms IS NULL;
