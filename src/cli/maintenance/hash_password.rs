//! `rsc hash-password`: a password as `security.users` may hold it.

use std::io::{BufRead, IsTerminal, Read, Write};
use std::process::ExitCode;

use anyhow::{Context, bail};

use crate::auth::passwords;

/// Longest password, bytes.
const MAX_PASSWORD_BYTES: u64 = 1024;

/// Reads one line, and prints its Argon2 hash.
///
/// # Errors
/// When there is no line, or it is blank.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let input = std::io::stdin();
    if input.is_terminal() {
        // What is typed is seen: whoever does not want that pipes it in.
        write!(std::io::stderr(), "password (it is shown as you type): ").context("standard error")?;
    }
    let mut text = String::new();
    let unreadable = "the password cannot be read from standard input";
    if input.is_terminal() {
        input.lock().read_line(&mut text).context(unreadable)?;
    } else {
        input.lock().take(MAX_PASSWORD_BYTES * 2).read_to_string(&mut text).context(unreadable)?;
    }
    let password = text.strip_suffix('\n').unwrap_or(&text);
    let password = password.strip_suffix('\r').unwrap_or(password);
    if password.trim().is_empty() {
        bail!("the password is blank; give one on standard input, such as: rsc hash-password < file");
    }
    if password.contains(char::is_control) || password.trim() != password {
        bail!(
            "the password has more than one line, a control character, or a blank at its beginning or end; nobody could send it"
        );
    }
    if password.len() as u64 > MAX_PASSWORD_BYTES {
        bail!("the password has more than {MAX_PASSWORD_BYTES} bytes; nobody could send it");
    }
    let hash = passwords::hash(password).map_err(|error| anyhow::anyhow!("it cannot be hashed: {error}"))?;
    crate::print(&format!("{hash}\n"))
}
