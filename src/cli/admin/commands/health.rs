//! `rsc health`: what `/readyz` and `/livez` say, as an exit code. It is the health check of the container image.

use clap::Args;
use serde_json::json;

use crate::cli::admin::api::client::Client;
use crate::cli::admin::api::failure::CommandError;
use crate::cli::admin::arguments::CommonArguments;
use crate::cli::admin::output::screen::{Screen, escaped};

/// Ask each coordinator whether it can take work.
///
/// Code 0 if every one that is named says yes, otherwise 5 with the reason: Redis does not answer, it is shutting down, nobody
/// is there. With several coordinators none stands in for another.
#[derive(Args, Clone, Debug)]
pub(crate) struct HealthArguments {
    /// Ask only whether the process answers, whatever Redis does
    #[arg(long)]
    live: bool,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn health(
    client: &Client,
    screen: &Screen,
    arguments: &HealthArguments,
) -> Result<(), CommandError> {
    let (probe, status) = if arguments.live { ("livez", "alive") } else { ("readyz", "ready") };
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
