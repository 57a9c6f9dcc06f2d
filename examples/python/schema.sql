-- The application's tables. `rsc relay --print-schema` prints the others.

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
