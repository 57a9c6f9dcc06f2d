//! `rsc login`.

use clap::Args;
use rsc_client::Credentials;
use rsc_client::connection::{Connection, ConnectionOptions, PASSWORD_VARIABLE, USER_VARIABLE};
use rsc_process::args::Output;
use rsc_process::connection::{CoordinatorArguments, command};
use url::Url;

use crate::admin::api::client::Client;
use crate::admin::api::session::{self, Session, address};
use crate::admin::error::CommandResult;
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;
use crate::admin::prompt::read_credentials;

/// Log in and store a token for other commands, or log out.
///
/// Prompts for the user name and password. Without a terminal, reads them from standard input, one
/// per line; omit the name if --user is given. The token is stored for each listed coordinator
/// under $XDG_CONFIG_HOME/rsc (~/.config/rsc), readable only by you.
#[derive(Args, Clone, Debug)]
pub struct LoginArguments {
    #[command(flatten)]
    coordinator: CoordinatorArguments,
    /// User name [default: RSC_USER, or prompt]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Print the token instead of storing it
    #[arg(long)]
    print: bool,
    /// Remove the stored token; it stays valid until it expires
    #[arg(long, conflicts_with_all = ["user", "print"])]
    logout: bool,
}

pub(crate) async fn log_in(arguments: &LoginArguments) -> CommandResult {
    // A login needs no other credentials, and asks for the parts that are missing.
    let options =
        ConnectionOptions { credentials: Some(Credentials::default()), ..arguments.coordinator.options() };
    let connection = Connection { options, caller: command(None) };
    let settings = connection.resolve_coordinator()?;
    if arguments.logout {
        return log_out(&settings.urls);
    }
    settings.check_before_sending_secret()?;
    let client = Client::for_login(settings)?;
    let user = arguments.user.clone().or(connection.coordinator_variable(USER_VARIABLE)?);
    let request = read_credentials(user.as_deref(), connection.coordinator_variable(PASSWORD_VARIABLE)?)?;
    let response = client.log_in(&request).await?;
    let screen = Screen::new(Output::Text);
    if arguments.print {
        return screen.print(&escaped(&response.access_token));
    }
    for coordinator in client.addresses() {
        let session = Session {
            coordinator,
            user: request.username.clone(),
            access_token: response.access_token.clone(),
            expires_at: response.expires_at,
            roles: response.roles.clone(),
        };
        let path = session::store(&session)?;
        screen.print(&format!(
            "logged in to {} as {} ({}); the token expires at {} and is stored in {}",
            session.coordinator,
            escaped(&session.user),
            escaped(&session.roles.join(", ")),
            session.expires_at,
            path.display()
        ))?;
    }
    Ok(())
}

fn log_out(urls: &[Url]) -> CommandResult {
    let screen = Screen::new(Output::Text);
    for url in urls {
        let coordinator = address(url);
        let text = if session::remove(&coordinator)? {
            format!("removed the token for {coordinator}")
        } else {
            format!("no token is stored for {coordinator}")
        };
        screen.print(&text)?;
    }
    Ok(())
}
