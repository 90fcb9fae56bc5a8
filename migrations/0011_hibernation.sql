-- Not null while a person wants the cluster hibernated: their reason, which may be empty.
ALTER TABLE clusters ADD COLUMN hibernated TEXT;
