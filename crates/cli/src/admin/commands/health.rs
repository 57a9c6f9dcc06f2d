//! `rsc health`: turns `/readyz` or `/livez` into an exit code, for container health checks.

use clap::Args;
use serde_json::json;

use crate::admin::api::client::Client;
use crate::admin::args::CommonArguments;
use crate::admin::error::{CommandError, CommandResult};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;

/// Check whether coordinators are ready.
///
/// Exits with 0 if every listed coordinator is ready. Exits with 5 if any is unreachable, is
/// shutting down or cannot reach Redis.
#[derive(Args, Clone, Debug)]
pub struct HealthArguments {
    /// Check only that the process responds, regardless of Redis
    #[arg(long)]
    live: bool,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn health(client: &Client, screen: &Screen, arguments: &HealthArguments) -> CommandResult {
    let probe = if arguments.live { "livez" } else { "readyz" };
    let status = if arguments.live { "alive" } else { "ready" };
    let results = client.probe(probe).await;
    if screen.is_json() {
        let rows = results.iter().map(|(coordinator, result)| {
            let reason = result.as_ref().err().map(ToString::to_string);
            json!({"coordinator": coordinator, "healthy": result.is_ok(), "message": reason})
        });
        screen.json(&json!({"coordinators": rows.collect::<Vec<_>>()}).to_string())?;
    } else {
        for (coordinator, _) in results.iter().filter(|(_, result)| result.is_ok()) {
            screen.print(&escaped(&format!("{coordinator} is {status}")))?;
        }
    }
    let errors: Vec<CommandError> = results.into_iter().filter_map(|(_, result)| result.err()).collect();
    let Some(first) = errors.first() else { return Ok(()) };
    let lines: Vec<String> = errors.iter().map(|reason| format!("not {status}: {reason}")).collect();
    Err(CommandError::new(first.exit, lines.join("\n")))
}
