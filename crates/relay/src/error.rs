//! Errors of the database. None of them contains the password.

use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;
use tokio_postgres::error::SqlState;

/// Why the outbox cannot be used.
#[derive(Debug, Error)]
pub(crate) enum DatabaseError {
    #[error("{}", describe(.0))]
    Postgres(#[from] tokio_postgres::Error),
    #[error("no answer within {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the server is a standby; connect to the primary")]
    Standby,
    #[error("transactions are read-only; connect to the primary, or turn off default_transaction_read_only")]
    ReadOnly,
    #[error(
        "row-level security is active on the table {table}, and could hide rows; run ALTER ROLE {role} \
         BYPASSRLS, or ALTER TABLE {table} DISABLE ROW LEVEL SECURITY"
    )]
    RowSecurity { table: String, role: String },
    #[error("published rows remain after their DELETE; remove the trigger, rule or policy that keeps them")]
    RowsKept,
}

/// Why the TLS settings of the URL cannot be used.
#[derive(Debug, Error)]
pub(crate) enum TlsError {
    #[error("{}: {error}", path.display())]
    Read { path: PathBuf, error: std::io::Error },
    /// Omits the parser's error, which can quote a private key.
    #[error("{}: not a valid PEM file of the expected kind", path.display())]
    InvalidPem { path: PathBuf },
    #[error("the operating system has no trusted certificates; set sslrootcert in the URL")]
    NoSystemRoots,
    #[error("invalid TLS settings: {0}")]
    Rustls(#[from] rustls::Error),
}

/// Returns the server's message or the chain of causes, and the cure if one is known.
fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(reply) = error.as_db_error() {
        return match hint(reply.code()) {
            Some(hint) => format!("{}; {hint}", reply.message()),
            None => reply.message().to_owned(),
        };
    }
    let Some(cause) = error.source() else { return error.to_string() };
    let tls_error = cause.downcast_ref::<std::io::Error>().and_then(|cause| cause.get_ref()?.downcast_ref());
    match tls_error {
        Some(rustls::Error::InvalidCertificate(_)) => {
            format!("{error}: {cause}; check the host, sslmode and sslrootcert in the URL")
        }
        _ => format!("{error}: {cause}"),
    }
}

fn hint(code: &SqlState) -> Option<&'static str> {
    match *code {
        SqlState::UNDEFINED_TABLE | SqlState::INVALID_SCHEMA_NAME => Some(
            "create the tables with the SQL from `rsc relay --print-schema`, or add schema=NAME to the URL \
             if they are in another schema",
        ),
        SqlState::INSUFFICIENT_PRIVILEGE => Some(
            "the relay's role needs CONNECT on the database, USAGE on the schema, GRANT SELECT, DELETE ON \
             outbox, and GRANT SELECT, INSERT, UPDATE ON outbox_lease",
        ),
        SqlState::UNDEFINED_COLUMN | SqlState::UNDEFINED_FUNCTION | SqlState::DATATYPE_MISMATCH => {
            Some("give the tables the columns and types that `rsc relay --print-schema` shows")
        }
        _ => None,
    }
}
