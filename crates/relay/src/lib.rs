//! `rsc relay`: publishes the rows of a PostgreSQL outbox.
