-- The application's tables. `rsc relay --print-schema` prints the others.

CREATE TABLE customers (
    id text PRIMARY KEY
);

CREATE TABLE orders (
    customer_id text REFERENCES customers,
    id text,
    cents bigint NOT NULL,
    PRIMARY KEY (customer_id, id)
);

CREATE TABLE accounts (
    customer_id text PRIMARY KEY,
    owed_cents bigint NOT NULL,
    last_order_id text NOT NULL
);
