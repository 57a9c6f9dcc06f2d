//! Prompts for confirmations and credentials.

use std::io::{self, BufRead, IsTerminal, Write};

use rsc_client::connection::PASSWORD_VARIABLE;
use rsc_io::text_input::{self, MAX_SECRET_BYTES};
use rsc_protocol::auth::LoginRequest;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use super::error::{CommandError, CommandResult};
use crate::admin::output::format::escaped;

/// Prints the lines of `summary` and fails unless the user confirms.
pub(crate) fn confirm(summary: &[String]) -> CommandResult {
    let io_error =
        |error: io::Error| CommandError::failed(format!("failed to prompt for confirmation: {error}"));
    for line in summary {
        writeln!(io::stderr(), "{}", escaped(line)).map_err(io_error)?;
    }
    write!(io::stderr(), "continue? [y/N] ").map_err(io_error)?;
    let mut response = String::new();
    io::stdin().lock().read_line(&mut response).map_err(io_error)?;
    if matches!(response.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(CommandError::failed("cancelled, nothing was changed"))
}

/// Asks for the password of `user` on the terminal.
pub(crate) fn prompt_password(user: &str) -> CommandResult<String> {
    let io_error = |error: io::Error| CommandError::failed(format!("failed to read the password: {error}"));
    // Disable echo before prompting, so that input typed immediately is hidden too.
    let _no_echo = NoEchoGuard::new().map_err(io_error)?;
    write!(io::stderr(), "password for {}: ", escaped(user)).map_err(io_error)?;
    rpassword::read_password().map_err(io_error)
}

/// Disables terminal echo until dropped.
struct NoEchoGuard(Termios);

impl NoEchoGuard {
    fn new() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut no_echo = before.clone();
        no_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(io::stdin(), OptionalActions::Now, &no_echo)?;
        Ok(NoEchoGuard(before))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        // There is nothing to restore if the terminal has closed.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Reads whichever of the `user` and the `password` is missing.
pub(crate) fn read_credentials(user: Option<&str>, password: Option<String>) -> CommandResult<LoginRequest> {
    let credentials = if io::stdin().is_terminal() {
        prompt_credentials(user, password)?
    } else {
        piped_credentials(user, password)?
    };
    if credentials.username.is_empty() || credentials.password.is_empty() {
        return Err(CommandError::usage(format!(
            "user name or password is missing: pass --user and set {PASSWORD_VARIABLE}, or write two \
             lines to standard input"
        )));
    }
    Ok(credentials)
}

fn prompt_credentials(user: Option<&str>, password: Option<String>) -> CommandResult<LoginRequest> {
    let username = match user {
        Some(user) => user.to_owned(),
        None => {
            write!(io::stderr(), "user: ").map_err(input_error)?;
            let mut line = String::new();
            io::stdin().lock().read_line(&mut line).map_err(input_error)?;
            line.trim().to_owned()
        }
    };
    let password = password.map_or_else(|| prompt_password(&username), Ok)?;
    Ok(LoginRequest { username, password })
}

/// Takes each missing value from the next line of standard input.
fn piped_credentials(user: Option<&str>, password: Option<String>) -> CommandResult<LoginRequest> {
    let input = if user.is_none() || password.is_none() {
        text_input::read(io::stdin(), MAX_SECRET_BYTES).map_err(input_error)?
    } else {
        String::new()
    };
    let mut lines = input.lines();
    let username = user.unwrap_or_else(|| lines.next().unwrap_or_default().trim()).to_owned();
    let password = password.unwrap_or_else(|| lines.next().unwrap_or_default().to_owned());
    Ok(LoginRequest { username, password })
}

fn input_error(error: io::Error) -> CommandError {
    CommandError::failed(format!("failed to read standard input: {error}"))
}
