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
