-- The host of the member that joins with the token. NULL if the member states it.
ALTER TABLE enrollment_tokens ADD COLUMN host TEXT;
