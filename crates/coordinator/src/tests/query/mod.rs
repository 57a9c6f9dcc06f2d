//! Read-only queries and health reporting.

mod health;
mod streams;
