//! `rsc config hash-password`: hashes a password for `security.users`.

use std::io::{BufRead, IsTerminal, Write};
use std::process::ExitCode;

use anyhow::{Context, bail};
use rsc_io::text_input;
use rsc_process::stdio;

use crate::auth::passwords;

const MAX_PASSWORD_BYTES: usize = 1024;

/// Reads a password from standard input and prints its Argon2 hash.
///
/// # Errors
/// Fails if the password is blank, too long or contains unsupported characters.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let input = std::io::stdin();
    if input.is_terminal() {
        write!(std::io::stderr(), "password (input is visible): ").context("standard error")?;
    }
    let mut text = String::new();
    let unreadable = "cannot read the password from standard input";
    if input.is_terminal() {
        input.lock().read_line(&mut text).context(unreadable)?;
    } else {
        text = text_input::read_password(input).context(unreadable)?;
    }
    let password = text.trim_end_matches('\n');
    if password.trim().is_empty() {
        bail!("the password is blank; pass it on standard input: rsc config hash-password < file");
    }
    if password.contains(char::is_control) || password.trim() != password {
        bail!("the password must be one line without control characters or surrounding whitespace");
    }
    if password.len() > MAX_PASSWORD_BYTES {
        bail!("the password has more than {MAX_PASSWORD_BYTES} bytes");
    }
    let hash =
        passwords::hash(password).map_err(|error| anyhow::anyhow!("cannot hash the password: {error}"))?;
    stdio::print(&format!("{hash}\n"))?;
    Ok(ExitCode::SUCCESS)
}
