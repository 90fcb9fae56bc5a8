-- 1 for a cell or gateway whose kernel lacks Landlock or seccomp.
ALTER TABLE fleet_members ADD COLUMN unconfined BIGINT NOT NULL DEFAULT 0;
