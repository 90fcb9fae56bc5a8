-- 1 if pods and Services have IPv6 addresses as well as IPv4 ones. Set at creation, and never changed.
ALTER TABLE clusters ADD COLUMN dual_stack BIGINT NOT NULL DEFAULT 0;
