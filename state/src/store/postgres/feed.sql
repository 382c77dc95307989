-- The tables of the feed. Nodes create them if their role may. Otherwise run this file with the other tables' schema as the search path.

-- `start` and `sum` are NULL until the record is published.
CREATE TABLE IF NOT EXISTS funk_feed (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, start bigint, sum bigint,
    checksum bigint NOT NULL, time_ms bigint NOT NULL, frames bytea NOT NULL);
-- Compression would slow every commit down.
ALTER TABLE funk_feed ALTER frames SET STORAGE EXTERNAL;
CREATE UNIQUE INDEX IF NOT EXISTS funk_feed_published ON funk_feed (start) WHERE start IS NOT NULL;
CREATE INDEX IF NOT EXISTS funk_feed_pending ON funk_feed (id) WHERE start IS NULL;

CREATE TABLE IF NOT EXISTS funk_feed_head (
    one bool PRIMARY KEY DEFAULT true CHECK (one), start bigint NOT NULL, next bigint NOT NULL, sum bigint NOT NULL, time_ms bigint NOT NULL);
DELETE FROM funk_feed WHERE NOT EXISTS (TABLE funk_feed_head);
INSERT INTO funk_feed_head VALUES (true, 0, 0, 0, 0) ON CONFLICT DO NOTHING;
