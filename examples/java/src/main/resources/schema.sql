-- These statements work in both H2 and PostgreSQL.

create table orders (
    id varchar(100) primary key,
    cents bigint not null,
    status varchar(20) not null
);

create table outbox (
    id bigint generated always as identity primary key,
    order_id varchar(100) not null,
    event varchar not null
);

create table outbox_lock (id int primary key);
insert into outbox_lock values (1);

-- The listener's tables, which could belong to another service.

create table invoices (
    order_id varchar(100) primary key,
    cents bigint not null,
    status varchar(20) not null
);

-- Delete a row only once its event can no longer be delivered or replayed.
create table applied_events (
    id uuid primary key,
    applied_at timestamp with time zone not null default current_timestamp
);
