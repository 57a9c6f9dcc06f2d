//! `rsc login` and `rsc logout`.

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::time::Duration;

use clap::Args;
use rsc_protocol::ErrorBody;
use rsc_protocol::auth::{LoginRequest, LoginResponse};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::cli::admin::api::client::{api_url, http_client, parse_urls, root_cause};
use crate::cli::admin::api::session;
use crate::cli::admin::api::session::{Session, address};
use crate::cli::admin::error::{CommandError, Exit, should_try_next};
use crate::cli::admin::output::screen::{Screen, escaped};
use crate::cli::admin::output::shell::shell_quote;
use crate::cli::maintenance::Output;
use crate::cli::stream::connection::CoordinatorArguments;

const PASSWORD_ENV: &str = "RSC_PASSWORD";
const MAX_INPUT_BYTES: u64 = 8_192;
/// Allows for slow password hashing.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Log in and store a token for other commands.
///
/// Prompts for the user name and password. Without a terminal, reads them from standard input, one
/// per line; omit the name if --user is given. The token is stored for each listed coordinator
/// under $XDG_CONFIG_HOME/rsc (~/.config/rsc), readable only by you.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoginArguments {
    #[command(flatten)]
    coordinator: CoordinatorArguments,
    /// User name [default: prompt]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Print the token instead of storing it
    #[arg(long)]
    print: bool,
}

/// Remove the stored token.
///
/// The token stays valid until it expires; the coordinator cannot revoke it.
#[derive(Args, Clone, Debug)]
pub(crate) struct LogoutArguments {
    #[command(flatten)]
    coordinator: CoordinatorArguments,
}

pub(crate) async fn log_in(arguments: &LoginArguments) -> Result<(), CommandError> {
    arguments.coordinator.check();
    let urls = parse_urls(&arguments.coordinator.coordinators)?;
    let http = http_client(&urls, arguments.coordinator.coordinator_ca_file.as_deref())?;
    let (username, password) = read_credentials(arguments.user.as_deref())?;
    let request = LoginRequest { username, password };
    let mut unavailable = Vec::new();
    let mut response: Option<LoginResponse> = None;
    for url in &urls {
        let target = api_url(url, &["auth", "login"], &[])?;
        let sent = http.post(target).json(&request).timeout(TIMEOUT).send().await;
        let http_response = match sent {
            Ok(http_response) => http_response,
            Err(error) => {
                unavailable.push(format!("{}: {}", address(url), root_cause(&error)));
                continue;
            }
        };
        let status = http_response.status();
        let text = http_response.text().await.unwrap_or_default();
        if status.is_success() {
            response = Some(serde_json::from_str(&text).map_err(|error| {
                CommandError::failed(format!("invalid login response from {}: {error}", address(url)))
            })?);
            break;
        }
        let body: Option<ErrorBody> = serde_json::from_str(&text).ok();
        if !should_try_next(status.as_u16(), body.as_ref()) {
            return Err(CommandError::from_response(status.as_u16(), body.as_ref()));
        }
        unavailable.push(format!("{}: HTTP status {status}", address(url)));
    }
    let Some(response) = response else {
        let message = format!("no coordinator answers: {}; check --coordinator", unavailable.join("; "));
        return Err(CommandError::new(Exit::Unreachable, message));
    };
    let screen = Screen::new(Output::Text);
    if arguments.print {
        return screen.print(&escaped(&response.access_token));
    }
    for url in &urls {
        let session = Session {
            coordinator: address(url),
            user: request.username.clone(),
            access_token: response.access_token.clone(),
            expires_at: response.expires_at,
            roles: response.roles.clone(),
        };
        let path = session::store(&session)?;
        let (user, roles, at) = (escaped(&session.user), session.roles.join(", "), &session.coordinator);
        screen.print(&format!(
            "logged in to {at} as {user} ({}); the token expires at {} and is stored in {}",
            escaped(&roles),
            session.expires_at,
            path.display()
        ))?;
    }
    Ok(())
}

pub(crate) fn log_out(arguments: &LogoutArguments) -> Result<(), CommandError> {
    let screen = Screen::new(Output::Text);
    for url in parse_urls(&arguments.coordinator.coordinators)? {
        let at = address(&url);
        let text = if session::remove(&at)? {
            format!("removed the token for {at}")
        } else {
            format!("no token is stored for {at}")
        };
        screen.print(&text)?;
    }
    Ok(())
}

/// Reads the password for `--user` from the environment or the terminal.
pub(crate) fn password(user: &str) -> Result<String, CommandError> {
    match std::env::var(PASSWORD_ENV) {
        Ok(password) if !password.is_empty() => Ok(password),
        _ if io::stdin().is_terminal() => prompt_password(user),
        _ => Err(CommandError::usage(format!(
            "--user {} needs a password: set {PASSWORD_ENV}, or run rsc login",
            shell_quote(user)
        ))),
    }
}

fn prompt_password(user: &str) -> Result<String, CommandError> {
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

fn read_credentials(user: Option<&str>) -> Result<(String, String), CommandError> {
    let from_env = std::env::var(PASSWORD_ENV).ok().filter(|password| !password.is_empty());
    let io_error = |error: io::Error| CommandError::failed(format!("failed to read standard input: {error}"));
    let (name, password) = if io::stdin().is_terminal() {
        let name = match user {
            Some(user) => user.to_owned(),
            None => {
                write!(io::stderr(), "user: ").map_err(io_error)?;
                let mut name = String::new();
                io::stdin().lock().read_line(&mut name).map_err(io_error)?;
                name.trim().to_owned()
            }
        };
        let password = match from_env {
            Some(password) => password,
            None => prompt_password(&name)?,
        };
        (name, password)
    } else {
        let mut text = String::new();
        if user.is_none() || from_env.is_none() {
            io::stdin().lock().take(MAX_INPUT_BYTES).read_to_string(&mut text).map_err(io_error)?;
        }
        let mut lines = text.lines();
        let name = user.map_or_else(|| lines.next().unwrap_or_default().trim().to_owned(), str::to_owned);
        let password = from_env.unwrap_or_else(|| lines.next().unwrap_or_default().to_owned());
        (name, password)
    };
    if name.is_empty() || password.is_empty() {
        return Err(CommandError::usage(format!(
            "user name or password is missing: pass --user and set {PASSWORD_ENV}, or write two lines to standard input"
        )));
    }
    Ok((name, password))
}
