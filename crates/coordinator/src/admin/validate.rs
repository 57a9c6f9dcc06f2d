//! Validates the audit fields of admin requests.

use rsc_actors::error::{CoordinatorError, Result};

const MAX_REQUESTED_BY_BYTES: usize = 512;
const MAX_REASON_BYTES: usize = 1_024;

/// Validates `requestedBy` and an optional `reason`.
///
/// # Errors
/// `INVALID_REQUEST`.
pub fn check_request(requested_by: &str, reason: Option<&str>) -> Result<()> {
    if requested_by.chars().all(char::is_whitespace) {
        return Err(CoordinatorError::invalid("requestedBy is blank").with_hint("name the requester"));
    }
    if requested_by.len() > MAX_REQUESTED_BY_BYTES {
        let bytes = requested_by.len();
        return Err(CoordinatorError::invalid(format!(
            "requestedBy has {bytes} bytes: at most {MAX_REQUESTED_BY_BYTES} are allowed"
        )));
    }
    check_text("requestedBy", requested_by)?;
    check_text("reason", reason.unwrap_or_default())?;
    let reason_bytes = reason.map_or(0, str::len);
    if reason_bytes > MAX_REASON_BYTES {
        return Err(CoordinatorError::invalid(format!(
            "reason has {reason_bytes} bytes: at most {MAX_REASON_BYTES} are allowed"
        )));
    }
    Ok(())
}

/// Requires a reason for a change that loses messages. A dry run needs none.
///
/// `loss` completes the sentence "reason is required, because ...".
///
/// # Errors
/// `INVALID_REQUEST` if the reason is blank.
pub(crate) fn require_reason(reason: &str, loss: &str) -> Result<()> {
    if reason.chars().all(char::is_whitespace) {
        let message = format!("reason is required, because {loss}");
        return Err(CoordinatorError::invalid(message).with_hint("state why, for the audit log"));
    }
    Ok(())
}

/// Rejects control characters in text that appears in logs and terminals.
fn check_text(field: &str, text: &str) -> Result<()> {
    match text.chars().find(|character| character.is_control()) {
        Some(control) => Err(CoordinatorError::invalid(format!(
            "{field} contains a control character (U+{:04X})",
            u32::from(control)
        ))
        .with_hint("use plain text on one line")),
        None => Ok(()),
    }
}
