-- An account that signs in with the operator's identity provider has a link to its subject in place of a password's
-- hash. A link starts with an exclamation mark, which no hash does.
CREATE INDEX users_by_link ON users (password_hash) WHERE password_hash LIKE '!%';
