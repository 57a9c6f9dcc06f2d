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
INSERT INTO public.handled_events (stream, group_name, event_id, handled_at) VALUES ('orders', 'billing', '86669a22-4127-42b7-98c8-8a0e0d22ade5', '2020-01-01 00:00:02.874146+00');
INSERT INTO public.outbox (id, event_id, stream, event_key, data, created_at, headers) OVERRIDING SYSTEM VALUE VALUES (1, '00000000-0000-4000-8000-000000000003', 'orders', 'Zoë:7', '{"note": "it''s 5 €"}', '2020-01-01 00:00:00+00', NULL);
INSERT INTO public.outbox (id, event_id, stream, event_key, data, created_at, headers) OVERRIDING SYSTEM VALUE VALUES (2, '00000000-0000-4000-8000-000000000002', 'mail', 'Zoë:7', '{}', '2020-01-01 00:00:00+00', NULL);
INSERT INTO public.outbox (id, event_id, stream, event_key, data, created_at, headers) OVERRIDING SYSTEM VALUE VALUES (3, '00000000-0000-4000-8000-000000000001', 'orders', 'Zoë:7', '', '2020-01-01 00:00:00+00', NULL);
INSERT INTO public.outbox_lease (stream, owner, expires_at, outbox_id, number, marks) VALUES ('orders', '258247c5-3f10-4811-bb51-8c4abc8bc8bc', '2020-01-01 00:00:00+00', '845c950c-851a-4bf1-b509-ecc77068e51b', 0, '{}');
INSERT INTO public.outbox_lease (stream, owner, expires_at, outbox_id, number, marks) VALUES ('relayed', '26e77cd5-2777-4f31-8aae-f783fcde7642', '2020-01-01 00:00:02.34559+00', '07506dd8-f7c5-40f9-b54d-73555ee71b64', 1577836803316834, '{"0": 1577836803316833}');
INSERT INTO public.outbox_scheduled (id, event_id, stream, event_key, data, headers, due_at, created_at) OVERRIDING SYSTEM VALUE VALUES (1, '1b76e6dc-8e29-417f-b815-2cece6eaeabf', 'orders', 'reminder', '{}', '{"source": "checkout"}', '2020-01-01 00:00:00+00', '2020-01-01 00:00:02.878182+00');
INSERT INTO public.outbox_sent (id, mark, event_id, created_at, sent_at, shard, stream, event_key, data, headers) VALUES (4, 1577836803119815, '2b7c381b-e752-4d1a-acc4-17250cfb133d', '2020-01-01 00:00:02.998011+00', '2020-01-01 00:00:03.132141+00', 0, 'relayed', 'key-0', '1', NULL);
INSERT INTO public.outbox_sent (id, mark, event_id, created_at, sent_at, shard, stream, event_key, data, headers) VALUES (5, 1577836803316833, '70a82f78-d2ca-485f-babf-537636c84f51', '2020-01-01 00:00:03.201818+00', '2020-01-01 00:00:03.327022+00', 0, 'relayed', 'key-0', '2', NULL);
SELECT pg_catalog.setval('public.outbox_id_seq', 5, true);
SELECT pg_catalog.setval('public.outbox_scheduled_id_seq', 1, true);
