//! Errors of the database. None of them contains the password.

use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

use rsc_redis::PasswordFileError;
use rustls::{AlertDescription, CertificateError};
use thiserror::Error;
use tokio_postgres::error::SqlState;

/// The keys that the TLS library supports.
const SUPPORTED_KEYS: &str = "RSA, Ed25519, or the curve P-256 or P-384";

/// Why the outbox cannot be used.
#[derive(Debug, Error)]
pub(crate) enum DatabaseError {
    #[error("{}", describe(.0))]
    Postgres(#[from] tokio_postgres::Error),
    /// The server is up, and does not let the role in.
    #[error("{}", describe(.0))]
    Refused(tokio_postgres::Error),
    #[error("cannot read the password file {0}")]
    PasswordFile(#[from] PasswordFileError),
    #[error("{0}")]
    Lookup(std::io::Error),
    /// The error of each address, with its server.
    #[error("{}", describe_servers(.0))]
    NoServer(Vec<(String, DatabaseError)>),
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

impl DatabaseError {
    /// Tells a refused login from an outage.
    ///
    /// It lists the codes of outages, because PgBouncer has no code of its own for a wrong password.
    pub(crate) fn of_login(error: tokio_postgres::Error) -> Self {
        const OUTAGES: [SqlState; 4] = [
            SqlState::CANNOT_CONNECT_NOW,
            SqlState::ADMIN_SHUTDOWN,
            SqlState::CRASH_SHUTDOWN,
            SqlState::TOO_MANY_CONNECTIONS,
        ];
        if error.code().is_some_and(|code| !OUTAGES.contains(code)) {
            DatabaseError::Refused(error)
        } else {
            DatabaseError::Postgres(error)
        }
    }

    /// Combines the errors of all addresses. A single one needs no name.
    pub(crate) fn of_servers(failures: Vec<(String, DatabaseError)>) -> Self {
        match <[_; 1]>::try_from(failures) {
            Ok([(_, error)]) => error,
            Err(failures) => DatabaseError::NoServer(failures),
        }
    }

    /// Returns whether the relay's credentials are the problem, so that waiting alone does not help.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            DatabaseError::Refused(_) | DatabaseError::PasswordFile(_) => true,
            DatabaseError::NoServer(failures) => failures.iter().any(|(_, error)| error.is_refusal()),
            _ => false,
        }
    }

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

/// A server's certificate that a CA has signed, but that rustls cannot verify.
#[derive(Debug, Error)]
#[error(
    "the server's certificate is of X.509 version 1; sign it again with a subjectAltName, or name the \
     certificate itself in sslrootcert"
)]
pub(crate) struct Version1Certificate;

/// Why the TLS settings of the URL cannot be used.
#[derive(Debug, Error)]
pub(crate) enum TlsError {
    #[error("{}: {error}", path.display())]
    Read { path: PathBuf, error: std::io::Error },
    /// Omits the parser's error, which can quote a private key.
    #[error("{}: not a valid PEM file of the expected kind", path.display())]
    InvalidPem { path: PathBuf },
    #[error("{}: unsupported private key, such as one on the curve P-521; use {SUPPORTED_KEYS}", path.display())]
    UnsupportedKey { path: PathBuf },
    #[error("{} is not the key of the first certificate in {}", key_file.display(), chain_file.display())]
    WrongKey { key_file: PathBuf, chain_file: PathBuf },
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
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other)))
            if other.0.is::<Version1Certificate>() =>
        {
            format!("{error}: {Version1Certificate}")
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )) => format!(
            "{error}: a CA has signed with an unsupported algorithm, such as the curve P-521; use a CA with \
             {SUPPORTED_KEYS}, or name the server's own certificate in sslrootcert"
        ),
        // The server ends the handshake before it shows its certificate, so the cause cannot be certain.
        Some(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)) => format!(
            "{error}: {cause}; if the server's certificate or its ssl_ecdh_curve has the curve P-521, which \
             is not supported, give the server a key with {SUPPORTED_KEYS}, and the curve prime256v1"
        ),
        Some(rustls::Error::InvalidCertificate(_)) => {
            format!("{error}: {cause}; check the host, sslmode and sslrootcert in the URL")
        }
        _ => format!("{error}: {cause}"),
    }
}

fn describe_servers(failures: &[(String, DatabaseError)]) -> String {
    let mut descriptions: Vec<String> =
        failures.iter().map(|(server, error)| format!("[{server}: {error}]")).collect();
    // The addresses of one name often fail alike.
    descriptions.dedup();
    format!("no server can be used: {}", descriptions.join(" "))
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
                "if the tables are from an earlier release, apply the SQL from `rsc relay --print-schema`, and \
                 otherwise give them the columns and types that it shows; {PRIVILEGES}"
            ))
        }
        _ => None,
    }
}
