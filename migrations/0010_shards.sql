-- A cell's shard comes from its enrollment token, and never changes.
ALTER TABLE enrollment_tokens ADD COLUMN shard TEXT NOT NULL DEFAULT 'default';
ALTER TABLE cells ADD COLUMN shard TEXT NOT NULL DEFAULT 'default';

-- The shard in which the organization's clusters belong, and the number of times that it has changed.
ALTER TABLE organizations ADD COLUMN shard TEXT NOT NULL DEFAULT 'default';
ALTER TABLE organizations ADD COLUMN shard_generation BIGINT NOT NULL DEFAULT 0;
CREATE INDEX IF NOT EXISTS organizations_moved ON organizations (id) WHERE shard_generation > 0;

-- The shard whose prefix has the cluster's backup. Only its cells get the backup key.
ALTER TABLE clusters ADD COLUMN shard TEXT NOT NULL DEFAULT 'default';
-- Set while the replicas move to another shard. They belong in `shard` otherwise.
ALTER TABLE clusters ADD COLUMN target_shard TEXT;
-- Set after a move, until the backup in the shard that the cluster has left is deleted.
ALTER TABLE clusters ADD COLUMN previous_shard TEXT;
-- The reason why the move does not advance.
ALTER TABLE clusters ADD COLUMN move_problem TEXT;
