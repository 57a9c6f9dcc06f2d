-- The application's tables. `rsc relay --print-schema` prints the others.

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
