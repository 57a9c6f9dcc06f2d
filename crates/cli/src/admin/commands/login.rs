//! `rsc login` and `rsc logout`.

use std::time::Duration;

use clap::Args;
use rsc_client::TransportError;
use rsc_protocol::ErrorBody;
use rsc_protocol::auth::{LoginRequest, LoginResponse};

use crate::admin::api::client::{all_unavailable, api_url, http_client, not_a_coordinator, parse_urls};
use crate::admin::api::session::{self, Session, address};
use crate::admin::error::{CommandError, CommandResult, is_terminating};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;
use crate::admin::prompt::read_credentials;
use crate::args::Output;
use crate::connection::CoordinatorArguments;

/// Allows for slow password hashing.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Log in and store a token for other commands.
///
/// Prompts for the user name and password. Without a terminal, reads them from standard input, one
/// per line; omit the name if --user is given. The token is stored for each listed coordinator
/// under $XDG_CONFIG_HOME/rsc (~/.config/rsc), readable only by you.
#[derive(Args, Clone, Debug)]
pub struct LoginArguments {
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
pub struct LogoutArguments {
    #[command(flatten)]
    coordinator: CoordinatorArguments,
}

pub(crate) async fn log_in(arguments: &LoginArguments) -> CommandResult {
    arguments.coordinator.check().map_err(|error| CommandError::usage(error.to_string()))?;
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
                unavailable.push(format!("{}: {}", address(url), TransportError::from(error)));
                continue;
            }
        };
        let status = http_response.status();
        let text = http_response.text().await.unwrap_or_default();
        if status.is_success() {
            response = serde_json::from_str(&text).ok();
            if response.is_some() {
                break;
            }
            unavailable.push(not_a_coordinator(url));
            continue;
        }
        let body: Option<ErrorBody> = serde_json::from_str(&text).ok();
        if let Some(body) = body.filter(|body| !is_terminating(body)) {
            return Err(CommandError::from_response(status.as_u16(), &body));
        }
        unavailable.push(format!("{}: HTTP status {status}", address(url)));
    }
    let Some(response) = response else {
        return Err(all_unavailable(&unavailable));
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

pub(crate) fn log_out(arguments: &LogoutArguments) -> CommandResult {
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
