-- Enrollment: the fleet's members, the tokens with which they join, the fleet CA and the fleet-wide settings.

CREATE TABLE fleet_members (
    id                     TEXT   NOT NULL PRIMARY KEY,
    -- manager, cell, gateway or provider
    role                   TEXT   NOT NULL,
    name                   TEXT   NOT NULL,
    zone                   TEXT   NOT NULL,
    host                   TEXT   NOT NULL,
    -- host:port of its gRPC service as advertised, and the same as ip:port. Empty if there is none.
    address                TEXT   NOT NULL,
    resolved_address       TEXT   NOT NULL,
    admin_address          TEXT   NOT NULL,
    -- `BuildVersion` as JSON
    build                  TEXT   NOT NULL,
    -- Identifies its public key. Empty for a manager.
    key_hash               TEXT   NOT NULL,
    -- Identifies the CA bundle that it has stored.
    ca_bundle_digest       TEXT   NOT NULL,
    certificate_expires_ms BIGINT NOT NULL,
    joined_ms              BIGINT NOT NULL,
    started_ms             BIGINT NOT NULL,
    last_seen_ms           BIGINT NOT NULL,
    UNIQUE (role, name)
);

-- Rows are never deleted.
CREATE TABLE removed_members (
    id TEXT NOT NULL PRIMARY KEY
);

CREATE TABLE enrollment_tokens (
    id               TEXT   NOT NULL PRIMARY KEY,
    secret_hash      TEXT   NOT NULL,
    role             TEXT   NOT NULL,
    zone             TEXT   NOT NULL,
    -- 1 if the holder may claim any member ID of that role without proof.
    may_adopt        BIGINT NOT NULL,
    expires_ms       BIGINT NOT NULL,
    -- Empty while the token is unused.
    used_by_key_hash TEXT   NOT NULL
);

-- The keys are encrypted with the fleet key. The other CA is empty except during a rotation.
CREATE TABLE fleet_authority (
    slot             BIGINT NOT NULL PRIMARY KEY CHECK (slot = 1),
    -- Increases by one with each of the three phases of a rotation.
    epoch            BIGINT NOT NULL,
    signing_cert_pem TEXT   NOT NULL,
    signing_key      TEXT   NOT NULL,
    other_cert_pem   TEXT   NOT NULL,
    other_key        TEXT   NOT NULL
);

CREATE TABLE fleet_settings (
    slot        BIGINT NOT NULL PRIMARY KEY CHECK (slot = 1),
    -- The data format that members write. It never decreases.
    data_format BIGINT NOT NULL,
    -- `ClusterSettings` and `Option<BackupSettings>` as JSON
    clusters    TEXT   NOT NULL,
    backup      TEXT   NOT NULL
);

-- Empty until the cell has enrolled.
ALTER TABLE cells ADD COLUMN zone TEXT NOT NULL DEFAULT '';
ALTER TABLE cells ADD COLUMN host TEXT NOT NULL DEFAULT '';
