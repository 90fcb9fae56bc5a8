-- 1 for a dedicated cell, which holds at most one replica, and for the token with which it joins.
ALTER TABLE enrollment_tokens ADD COLUMN dedicated BIGINT NOT NULL DEFAULT 0;
ALTER TABLE fleet_members ADD COLUMN dedicated BIGINT NOT NULL DEFAULT 0;
ALTER TABLE cells ADD COLUMN dedicated BIGINT NOT NULL DEFAULT 0;
