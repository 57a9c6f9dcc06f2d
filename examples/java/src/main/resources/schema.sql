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
    id varchar(100) PRIMARY KEY,
    cents bigint NOT NULL,
    status varchar(20) NOT NULL
);

CREATE TABLE invoices (
    order_id varchar(100) PRIMARY KEY,
    cents bigint NOT NULL,
    status varchar(20) NOT NULL
);
