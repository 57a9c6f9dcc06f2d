-- The application's tables. `rsc relay --print-schema` prints the others.

CREATE TABLE customers (
    id bigint PRIMARY KEY
);

CREATE TABLE orders (
    customer_id bigint REFERENCES customers,
    id bigint,
    cents bigint NOT NULL,
    PRIMARY KEY (customer_id, id)
);

CREATE TABLE accounts (
    customer_id bigint PRIMARY KEY,
    owed_cents bigint NOT NULL
);
