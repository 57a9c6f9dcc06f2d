-- The recipe's tables are the same in all three examples.

CREATE TABLE outbox (
    -- With a larger cache, IDs would not rise across connections.
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    event_id uuid NOT NULL UNIQUE,
    stream text NOT NULL,
    -- The relay reads the keys that come after the empty one.
    event_key text NOT NULL CHECK (event_key <> ''),
    -- The relay holds 500 rows in memory, and a batch that is too large fails as a whole.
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

-- Alert if this exceeds a minute.
CREATE VIEW outbox_age AS
SELECT coalesce(extract(epoch FROM current_timestamp - min(created_at)), 0) AS seconds FROM outbox;

-- The application's tables.

CREATE TABLE orders (
    id bigint PRIMARY KEY,
    total_cents bigint NOT NULL
);

CREATE TABLE payments (
    order_id bigint REFERENCES orders,
    id bigint,
    cents bigint NOT NULL,
    PRIMARY KEY (order_id, id)
);

CREATE TABLE invoices (
    order_id bigint PRIMARY KEY,
    total_cents bigint, -- NULL while only payments have arrived
    paid_cents bigint NOT NULL DEFAULT 0
);
