-- Confirmed sign-ups, which count against the limits per mailbox and per network. A row stays for 30 days, and after
-- that for as long as its organization exists.
--
-- `pg_restore --clean` of an older dump leaves this table and forgets this migration, which then runs again.
CREATE TABLE IF NOT EXISTS sign_ups (
    -- No reference: the organization does not exist before an approval, and may have been deleted.
    organization_id TEXT   NOT NULL PRIMARY KEY,
    -- The SHA-256 of the address without its variable parts.
    mailbox_hash    TEXT   NOT NULL,
    -- The client's network, as a CIDR.
    network         TEXT   NOT NULL,
    created_ms      BIGINT NOT NULL,

    -- These are set only while the sign-up waits for an operator. The first is the requested organization's name.
    pending_name    TEXT   UNIQUE,
    email           TEXT,
    user_name       TEXT,
    -- NULL if the address already had an account.
    password_hash   TEXT
);
CREATE INDEX IF NOT EXISTS sign_ups_by_mailbox ON sign_ups (mailbox_hash);
CREATE INDEX IF NOT EXISTS sign_ups_by_network ON sign_ups (network, created_ms);
