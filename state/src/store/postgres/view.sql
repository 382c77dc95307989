-- The view funk_entities. Nodes create it if their role may. Otherwise run this file with the tables' schema as the search path.
-- The functions return NULL for what they cannot convert, so that one entity cannot fail a query over all.

CREATE OR REPLACE FUNCTION funk_text(bytes bytea) RETURNS text LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN convert_from(bytes, 'UTF8');
EXCEPTION WHEN data_exception THEN
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION funk_json(bytes bytea) RETURNS jsonb LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN convert_from(bytes, 'UTF8')::jsonb;
EXCEPTION WHEN data_exception OR program_limit_exceeded OR feature_not_supported THEN
    RETURN NULL;
END $$;

-- A record of format 1 with a state starts with the bytes 1 and 1, the version and the length as varints, and the data.
CREATE OR REPLACE FUNCTION funk_record(value bytea, OUT version bigint, OUT data bytea) LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    head bytea := substr(value, 1, 12);
    numbers bigint[] := '{0, 0}';
    consumed int := 2;
    byte bigint;
BEGIN
    IF substr(head, 1, 2) <> decode('0101', 'hex') THEN RETURN; END IF;
    FOR field IN 1..2 LOOP
        FOR shift IN 0..28 BY 7 LOOP
            IF consumed >= length(head) THEN RETURN; END IF;
            byte := get_byte(head, consumed);
            consumed := consumed + 1;
            numbers[field] := numbers[field] | ((byte & 127) << shift);
            EXIT WHEN byte < 128;
        END LOOP;
    END LOOP;
    IF consumed + numbers[2] > length(value) THEN RETURN; END IF;
    version := nullif(numbers[1], 0);
    data := substr(value, consumed + 1, numbers[2]::int);
END $$;

-- The join makes it read-only. Keys of other types are receipts, and so is a record with neither state nor timers.
CREATE OR REPLACE VIEW funk_entities AS
SELECT funk_text(substr(s.key, 3, get_byte(s.key, 1))) AS kind,
    funk_text(substr(s.key, 3 + get_byte(s.key, 1))) AS key,
    r.version,
    funk_json(r.data) AS state,
    substr(s.key, 3 + get_byte(s.key, 1)) AS key_bytes,
    r.data AS state_bytes
FROM funk_state s, funk_record(s.value) r
WHERE get_byte(s.key, 0) = 0 AND substr(s.value, 1, 3) <> decode('010000', 'hex');
