-- Verified addresses, one-time links, and the details in a user's list of sessions.

-- 1 once the account's holder has followed a link that was sent to the address.
ALTER TABLE users ADD COLUMN email_verified BIGINT NOT NULL DEFAULT 0;
-- 1 if the code went to the mailbox, so that accepting it verifies the address.
ALTER TABLE invitations ADD COLUMN mailed BIGINT NOT NULL DEFAULT 0;

ALTER TABLE sessions ADD COLUMN client_address TEXT;
ALTER TABLE sessions ADD COLUMN user_agent TEXT;

CREATE TABLE email_links (
    id               TEXT   NOT NULL PRIMARY KEY,
    -- sign-up, verification, reset, recovery or operator
    purpose          TEXT   NOT NULL,
    -- No reference: the address may have no account.
    email            TEXT   NOT NULL,
    secret_hash      TEXT   NOT NULL,
    mailed           BIGINT NOT NULL,
    expires_ms       BIGINT NOT NULL,
    -- NULL for an anonymous request.
    created_by       TEXT   REFERENCES users (id) ON DELETE CASCADE,
    created_by_token TEXT   REFERENCES api_tokens (id) ON DELETE CASCADE
);

CREATE INDEX email_links_by_email ON email_links (email);
CREATE INDEX email_links_by_creating_token ON email_links (created_by_token);
