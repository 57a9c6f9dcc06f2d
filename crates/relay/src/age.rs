//! Exports the age of the oldest row, whatever its stream, so that a stream without a relay shows too.

use std::time::Duration;

use tokio::time::sleep;

use crate::database::Database;
use crate::error::DatabaseError;
use crate::warnings::WarningLimit;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The alert `RscOutboxLate` has the same limit.
const LATE_SECONDS: f64 = 60.0;

struct OldestRow {
    stream: String,
    age_seconds: f64,
}

/// Runs until the process exits. It has its own connection, so a relay that waits does not delay it.
pub(crate) async fn watch(database: Database) {
    const AGE: &str = "rsc_relay_oldest_row_age_seconds";
    metrics::describe_gauge!(AGE, "Age of the oldest row in the outbox, or NaN while it cannot be read.");
    let mut warnings = WarningLimit::default();
    loop {
        let age_seconds = match oldest_row(&database).await {
            Ok(None) => 0.0,
            Ok(Some(row)) => {
                if row.age_seconds > LATE_SECONDS && warnings.allows() {
                    let age_seconds = row.age_seconds.round();
                    tracing::warn!(stream = row.stream, age_seconds, "the oldest row of the outbox is late");
                }
                row.age_seconds.max(0.0)
            }
            Err(error) => {
                if warnings.allows() {
                    tracing::warn!(%error, "failed to read the age of the outbox");
                }
                f64::NAN
            }
        };
        metrics::gauge!(AGE).set(age_seconds);
        sleep(CHECK_INTERVAL).await;
    }
}

async fn oldest_row(database: &Database) -> Result<Option<OldestRow>, DatabaseError> {
    let rows = database.query(&database.statements.oldest_row, &[]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let stream = String::from_utf8_lossy(row.try_get(0)?).into_owned();
    Ok(Some(OldestRow { stream, age_seconds: row.try_get(1)? }))
}
