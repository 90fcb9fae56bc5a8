-- The facts that each edge reports about itself.
--
-- `pg_restore --clean` of an older dump leaves this table and forgets this migration, which then runs again.
CREATE TABLE IF NOT EXISTS edges (
    -- The ID of its row in `fleet_members`.
    id                     TEXT   NOT NULL PRIMARY KEY,
    -- The HOST:PORT that nodes dial, and the hash of the public key that they pin.
    node_address           TEXT   NOT NULL,
    key_hash               TEXT   NOT NULL,
    -- NULL if the edge serves plain HTTP.
    certificate_expires_ms BIGINT,
    -- Empty if browsers accept the certificate.
    certificate_problem    TEXT   NOT NULL,
    -- The last time at which it confirmed the link table. NULL if it has missed a confirmation since.
    confirmed_ms           BIGINT
);

-- For the triggers that notice the end of a link session's credential.
CREATE INDEX IF NOT EXISTS link_sessions_by_credential ON link_sessions (credential);
