-- Credentials record their creator, so that they can be deleted together with it. The columns are NULL in older rows.
-- They have no references, because a dump or a replay may insert a row before its creator.

-- The API token that created this token. NULL if a signed-in user did.
ALTER TABLE api_tokens ADD COLUMN created_by_token TEXT;
-- The user who sent the invitation, directly or through one of their tokens.
ALTER TABLE invitations ADD COLUMN created_by TEXT;
ALTER TABLE invitations ADD COLUMN created_by_token TEXT;
ALTER TABLE enrollment_tokens ADD COLUMN created_by_token TEXT;

CREATE INDEX api_tokens_by_creating_token ON api_tokens (created_by_token);
CREATE INDEX invitations_by_creating_token ON invitations (created_by_token);
