-- The W3C `traceparent` of the request that started the operation, if that was sampled.
ALTER TABLE operations ADD COLUMN traceparent TEXT;
