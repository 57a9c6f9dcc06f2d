CREATE TABLE outbox (
    -- With a larger cache, IDs would not rise across connections.
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    event_id uuid NOT NULL UNIQUE,
    stream text NOT NULL,
    -- The relay reads the keys that come after the empty one.
    event_key text NOT NULL CHECK (event_key <> ''),
    -- A row that is too large to publish would hold back its key.
    data text NOT NULL CHECK (octet_length(data) <= 256 * 1024),
    created_at timestamp with time zone NOT NULL DEFAULT current_timestamp
);

CREATE INDEX outbox_by_key ON outbox (stream, event_key, id);

CREATE TABLE outbox_lease (
    stream text PRIMARY KEY,
    owner uuid NOT NULL,
    expires_at timestamp with time zone NOT NULL
);

-- This table belongs in the handler's database.
CREATE TABLE handled_events (
    stream text,
    group_name text,
    event_id uuid,
    handled_at timestamp with time zone NOT NULL DEFAULT current_timestamp,
    PRIMARY KEY (stream, group_name, event_id)
);

-- How long the oldest event has waited. This also works while no relay runs.
CREATE VIEW outbox_age AS
SELECT coalesce(extract(epoch FROM current_timestamp - min(created_at)), 0) AS seconds FROM outbox;

-- Two waiting events of one key, another stream's event, a lease that has ended, and a handled event.
INSERT INTO outbox (event_id, stream, event_key, data, created_at) VALUES
    ('00000000-0000-4000-8000-000000000003', 'orders', 'Zoë:7', '{"note": "it''s 5 €"}', '2020-01-01Z'),
    ('00000000-0000-4000-8000-000000000002', 'mail', 'Zoë:7', '{}', '2020-01-01Z'),
    ('00000000-0000-4000-8000-000000000001', 'orders', 'Zoë:7', '', '2020-01-01Z');
INSERT INTO outbox_lease (stream, owner, expires_at) VALUES ('orders', gen_random_uuid(), '2020-01-01Z');
INSERT INTO handled_events (stream, group_name, event_id) VALUES ('orders', 'billing', gen_random_uuid());
