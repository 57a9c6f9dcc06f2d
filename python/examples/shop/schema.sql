-- The API's tables.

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

CREATE TABLE outbox (
    -- Keep the default of CACHE 1. With more, IDs do not rise across connections.
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    stream text NOT NULL,
    key text NOT NULL,
    event json NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now()
);

CREATE INDEX ON outbox (stream, key, id);

-- The handlers' tables, which could be in another database.

CREATE TABLE invoices (
    order_id bigint PRIMARY KEY,
    total_cents bigint, -- NULL while only payments have arrived
    paid_cents bigint NOT NULL DEFAULT 0
);

CREATE TABLE last_applied (
    stream text,
    key text,
    outbox_id bigint NOT NULL,
    PRIMARY KEY (stream, key)
);
