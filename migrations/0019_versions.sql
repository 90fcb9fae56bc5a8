-- Every version that a manager has run, so that a rollback can tell whether its target reads the fleet's format.
CREATE TABLE fleet_versions (
    version    TEXT   NOT NULL PRIMARY KEY,
    min_format BIGINT NOT NULL,
    max_format BIGINT NOT NULL
);
