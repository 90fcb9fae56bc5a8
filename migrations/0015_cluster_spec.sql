-- The cluster's `ClusterSpec` as JSON. Empty in rows written by older managers: their specification consists
-- of the `dual_stack` column and defaults.
ALTER TABLE clusters ADD COLUMN spec TEXT NOT NULL DEFAULT '';
