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
    #[error(
        "outbox.id has no sequence; give the tables the columns and types that \
         `rsc relay --print-schema` shows"
    )]
    NoSequence,
    #[error(
        "the sequence of outbox.id is below the waiting row {id}, so new rows would overtake older ones; \
         renumber the new rows and setval the sequence, with the SQL in docs/runbooks/outbox-late.md"
    )]
    SequenceBehind { id: i64 },
    #[error("outbox_lease.marks is damaged: {0}")]
    Marks(serde_json::Error),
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

impl DatabaseError {
    /// Returns whether a concurrent transaction has failed the statement, which can be repeated at once.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE | &SqlState::T_R_DEADLOCK_DETECTED))
    }

    pub(crate) fn is_lock_timeout(&self) -> bool {
        self.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
    }

    /// Returns whether a lock, a constraint or a trigger has refused a row, so that others may pass.
    pub(crate) fn is_caused_by_row(&self) -> bool {
        /// The classes of data exceptions, constraint violations, and exceptions of PL/pgSQL.
        const CLASSES: [&str; 3] = ["22", "23", "P0"];
        let has_class = |code: &SqlState| CLASSES.iter().any(|class| code.code().starts_with(class));
        self.is_lock_timeout() || self.code().is_some_and(has_class)
    }

    fn code(&self) -> Option<&SqlState> {
        match self {
            DatabaseError::Postgres(error) => error.code(),
            _ => None,
        }
    }
}

fn hint(code: &SqlState) -> Option<String> {
    const PRIVILEGES: &str = "the relay's role needs CONNECT on the database, USAGE on the schema, \
         GRANT SELECT, INSERT, UPDATE, DELETE ON outbox, outbox_lease, outbox_scheduled, outbox_sent, and \
         GRANT SELECT ON outbox_id_seq";
    match *code {
        SqlState::UNDEFINED_TABLE | SqlState::INVALID_SCHEMA_NAME => Some(format!(
            "create or upgrade the tables with the SQL from `rsc relay --print-schema`, or add \
             schema=NAME to the URL if they are in another schema; {PRIVILEGES}"
        )),
        SqlState::INSUFFICIENT_PRIVILEGE => Some(PRIVILEGES.to_owned()),
        SqlState::UNDEFINED_COLUMN | SqlState::UNDEFINED_FUNCTION | SqlState::DATATYPE_MISMATCH => {
            Some(format!(
                "give the tables the columns and types that `rsc relay --print-schema` shows, whose SQL also \
             upgrades them; {PRIVILEGES}"
            ))
        }
        _ => None,
    }
}
