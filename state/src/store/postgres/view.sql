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

-- A value of the proxy has no version in its record. From version 2 on, the SDKs begin it with a line such as "funk:v2".
CREATE OR REPLACE FUNCTION funk_state_of(INOUT version bigint, data bytea, OUT content bytea) LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    digits text := substring(encode(substr(data, 1, 17), 'escape') FROM '^funk:v([1-9][0-9]{0,9})' || chr(10));
BEGIN
    content := data;
    IF version IS NULL AND digits IS NOT NULL THEN
        version := digits::bigint;
        content := substr(data, 8 + length(digits));
    END IF;
END $$;

-- Whether a record has nothing but receipts. Collections, jobs and an expiry would follow them, so all receipts are skipped.
CREATE OR REPLACE FUNCTION funk_only_receipts(value bytea) RETURNS bool LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    -- The varints still to read: n the number of receipts, s a subject's type, b whether a hash follows, r whether a reply
    -- follows, l its length, and x any other.
    expected text := 'n';
    field text;
    number numeric;
    weight numeric;
    byte int;
    consumed int := 3;
BEGIN
    IF substr(value, 1, 3) <> decode('010000', 'hex') THEN RETURN false; END IF;
    value := value || ''::bytea; -- Fetches a large value once.
    WHILE expected <> '' LOOP
        field := left(expected, 1);
        number := 0;
        weight := 1;
        LOOP
            IF consumed >= length(value) OR weight > 1e19 THEN RETURN false; END IF;
            byte := get_byte(value, consumed);
            consumed := consumed + 1;
            number := number + (byte & 127) * weight;
            weight := weight * 128;
            EXIT WHEN byte < 128;
        END LOOP;
        IF field IN ('n', 'l') AND number > length(value) THEN RETURN false; END IF;
        IF field = 'l' THEN consumed := consumed + number::int; END IF;
        expected := CASE
            WHEN field = 's' AND number = 0 THEN 'xxxxr'
            WHEN field = 's' THEN 'xbxr'
            WHEN field = 'n' THEN repeat('s', number::int)
            WHEN field = 'b' AND number = 1 THEN 'x'
            WHEN field = 'r' AND number = 1 THEN 'l'
            ELSE '' END || substr(expected, 2);
    END LOOP;
    RETURN consumed = length(value);
END $$;

-- The join makes it read-only. Keys of other types are receipts, rows and messages.
CREATE OR REPLACE VIEW funk_entities AS
SELECT funk_text(substr(s.key, 3, get_byte(s.key, 1))) AS kind,
    funk_text(substr(s.key, 3 + get_byte(s.key, 1))) AS key,
    coalesce(v.version, CASE WHEN funk_json(v.content) IS NOT NULL THEN 1 END) AS version,
    funk_json(v.content) AS state,
    substr(s.key, 3 + get_byte(s.key, 1)) AS key_bytes,
    r.data AS state_bytes
FROM funk_state s, funk_record(s.value) r, funk_state_of(r.version, r.data) v
WHERE get_byte(s.key, 0) = 0 AND NOT funk_only_receipts(s.value);
