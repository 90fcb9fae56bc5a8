-- API tokens that belong to a service account, or to a person who used single sign-on.

-- service-account:NAME or sso:NAME. Such a token has no creator. NULL for other tokens.
ALTER TABLE api_tokens ADD COLUMN principal TEXT;
-- 1 if the token was given in exchange for one from an OpenID Connect issuer.
ALTER TABLE api_tokens ADD COLUMN federated BIGINT NOT NULL DEFAULT 0;

CREATE INDEX api_tokens_by_principal ON api_tokens (organization_id, principal);
