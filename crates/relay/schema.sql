-- Creates the tables of `rsc relay`, or upgrades those of an earlier release. It can run again.

CREATE TABLE IF NOT EXISTS outbox (
    -- With a larger cache, IDs would not rise across connections.
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    event_id uuid NOT NULL UNIQUE,
    stream text NOT NULL,
    -- The relay reads the keys that come after the empty one.
    event_key text NOT NULL CHECK (event_key <> ''),
    -- A row that is too large to publish would hold back its key.
    data text NOT NULL CHECK (octet_length(data) <= 256 * 1024),
    created_at timestamp with time zone NOT NULL DEFAULT current_timestamp
    -- The column `headers` is added below.
);

-- The relay moves each row into the outbox at its `due_at`. Delete a row to cancel it.
CREATE TABLE IF NOT EXISTS outbox_scheduled (
    id bigint GENERATED ALWAYS AS IDENTITY,
    event_id uuid PRIMARY KEY,
    stream text NOT NULL,
    -- A longer key might not fit into the outbox's index.
    event_key text NOT NULL CHECK (octet_length(event_key) BETWEEN 1 AND 2048),
    data text NOT NULL CHECK (octet_length(data) <= 256 * 1024),
    headers jsonb CONSTRAINT headers_are_text_without_reserved_names CHECK (
        jsonb_typeof(headers) = 'object' AND octet_length(headers::text) <= 8 * 1024
        AND NOT jsonb_path_exists(headers, 'strict $.keyvalue() ? (
            @.value.type() != "string" || @.key == "data" || @.key == "event_id"
            || @.key starts with "rsc-" && (@.key != "rsc-only-group" || @.value == ""))')
    ),
    due_at timestamp with time zone NOT NULL,
    created_at timestamp with time zone NOT NULL DEFAULT current_timestamp,
    UNIQUE (stream, due_at, id)
);

-- The relay keeps published rows here for a while, to send them again if Redis loses them.
CREATE TABLE IF NOT EXISTS outbox_sent (
    id bigint NOT NULL,
    mark bigint NOT NULL,
    event_id uuid NOT NULL,
    created_at timestamp with time zone NOT NULL,
    sent_at timestamp with time zone NOT NULL DEFAULT current_timestamp,
    shard integer NOT NULL,
    stream text NOT NULL,
    event_key text NOT NULL,
    data text NOT NULL,
    headers jsonb,
    PRIMARY KEY (stream, mark, id)
);

CREATE TABLE IF NOT EXISTS outbox_lease (
    stream text PRIMARY KEY,
    owner uuid NOT NULL,
    expires_at timestamp with time zone NOT NULL
);

DO $$
BEGIN
    -- Your inserts wait while these statements wait for a lock. After a timeout, run the SQL again.
    SET LOCAL lock_timeout = '2s';

    ALTER TABLE outbox_lease
        ADD COLUMN IF NOT EXISTS outbox_id uuid NOT NULL DEFAULT gen_random_uuid(),
        ADD COLUMN IF NOT EXISTS number bigint NOT NULL DEFAULT 0,
        ADD COLUMN IF NOT EXISTS marks jsonb NOT NULL DEFAULT '{}';

    -- More fields for the message, such as {"traceparent": "00-..."}.
    ALTER TABLE outbox ADD COLUMN IF NOT EXISTS headers jsonb;

    IF NOT EXISTS (
        SELECT FROM pg_constraint
        WHERE conrelid = 'outbox'::regclass AND conname = 'headers_are_text_without_reserved_names'
    ) THEN
        -- No waiting row has headers, so NOT VALID only saves a scan under the lock.
        ALTER TABLE outbox ADD CONSTRAINT headers_are_text_without_reserved_names CHECK (
            jsonb_typeof(headers) = 'object' AND octet_length(headers::text) <= 8 * 1024
            AND NOT jsonb_path_exists(headers, 'strict $.keyvalue() ? (
                @.value.type() != "string" || @.key == "data" || @.key == "event_id"
                || @.key starts with "rsc-" && (@.key != "rsc-only-group" || @.value == ""))')
        ) NOT VALID;
    END IF;

    -- Only a new table lacks this index. Your migration tool may have given it another name.
    IF NOT EXISTS (
        SELECT FROM pg_index
        WHERE indrelid = 'outbox'::regclass AND strpos(pg_get_indexdef(indexrelid), '(stream, event_key, id)') > 0
    ) THEN
        CREATE INDEX IF NOT EXISTS outbox_by_key ON outbox (stream, event_key, id);
    END IF;
END
$$;

-- This table belongs in the handler's database.
CREATE TABLE IF NOT EXISTS handled_events (
    stream text,
    group_name text,
    event_id uuid,
    handled_at timestamp with time zone NOT NULL DEFAULT current_timestamp,
    PRIMARY KEY (stream, group_name, event_id)
);

-- How long the oldest event has waited. This also works while no relay runs.
CREATE OR REPLACE VIEW outbox_age AS
SELECT coalesce(extract(epoch FROM current_timestamp - min(created_at)), 0) AS seconds FROM outbox;
