-- Links, the people with whom they are shared, and their sessions.
--
-- No table has references, because `pg_restore --clean` of an older dump could then not drop the tables of that dump. It
-- leaves these tables and forgets this migration, which then runs again.

-- The part of its links' host names that belongs to a cluster. Rows are never deleted, so no other cluster gets it.
CREATE TABLE IF NOT EXISTS link_hosts (
    part       TEXT NOT NULL PRIMARY KEY,
    cluster_id TEXT NOT NULL UNIQUE
);

CREATE TABLE IF NOT EXISTS links (
    id          TEXT   NOT NULL PRIMARY KEY,
    cluster_id  TEXT   NOT NULL,
    name        TEXT   NOT NULL,
    -- The first label of the host name.
    label       TEXT   NOT NULL UNIQUE,
    namespace   TEXT   NOT NULL,
    service     TEXT   NOT NULL,
    -- A number or a name.
    port        TEXT   NOT NULL,
    host_header TEXT,
    -- 1 if an admin has asked for that. A prohibition by the organization, its plan or a confinement resets it.
    is_public   BIGINT NOT NULL,
    -- Increases with every change.
    revision    BIGINT NOT NULL,
    created_by  TEXT   NOT NULL,
    created_ms  BIGINT NOT NULL,
    UNIQUE (cluster_id, name)
);

CREATE TABLE IF NOT EXISTS link_shares (
    link_id         TEXT   NOT NULL,
    -- A member's email address or sso:NAME, in lowercase.
    principal       TEXT   NOT NULL,
    organization_id TEXT   NOT NULL,
    created_ms      BIGINT NOT NULL,
    PRIMARY KEY (link_id, principal)
);
CREATE INDEX IF NOT EXISTS link_shares_by_principal ON link_shares (organization_id, principal);

-- The host names that the operator has turned off. A row outlives its link, so that creating it again does not help.
CREATE TABLE IF NOT EXISTS disabled_links (
    label      TEXT   NOT NULL PRIMARY KEY,
    cluster_id TEXT   NOT NULL,
    reason     TEXT   NOT NULL,
    -- These describe the link to the operator after its deletion.
    link_id    TEXT   NOT NULL,
    name       TEXT   NOT NULL,
    created_by TEXT   NOT NULL,
    created_ms BIGINT NOT NULL
);

CREATE TABLE IF NOT EXISTS link_sessions (
    id              TEXT   NOT NULL PRIMARY KEY,
    -- code, browser or token. A code becomes a browser's session when an edge redeems it.
    kind            TEXT   NOT NULL,
    organization_id TEXT   NOT NULL,
    cluster_id      TEXT   NOT NULL,
    -- The link for which it was requested. A browser's session also covers the cluster's other links.
    link_id         TEXT   NOT NULL,
    -- The holder's name, in lowercase.
    principal       TEXT   NOT NULL,
    -- session:ID or token:ID of the credential that has requested it, and with which it ends.
    credential      TEXT   NOT NULL,
    client_address  TEXT,
    -- Encrypted with the fleet key.
    session_key     TEXT   NOT NULL,
    -- These two are empty unless the kind is code.
    secret_hash     TEXT   NOT NULL,
    challenge       TEXT   NOT NULL,
    created_ms      BIGINT NOT NULL,
    expires_ms      BIGINT NOT NULL
);
CREATE INDEX IF NOT EXISTS link_sessions_by_cluster ON link_sessions (cluster_id, principal);
CREATE INDEX IF NOT EXISTS link_sessions_by_principal ON link_sessions (organization_id, principal);
