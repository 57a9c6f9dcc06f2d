//! Sends a change whose endpoint has a server-side dry run.

use reqwest::Method;
use rsc_protocol::ErrorBody;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::dry_run::{WOULD_BE_REJECTED, would_be_rejected};
use crate::admin::api::client::Client;
use crate::admin::args::ChangeArguments;
use crate::admin::error::{CommandResult, api_error};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;
use crate::admin::prompt::confirm;

/// A request without its `requestedBy` and `dryRun` fields.
pub(super) struct Mutation<'a> {
    pub(super) method: Method,
    pub(super) path: &'a [&'a str],
    pub(super) body: Value,
}

/// A response as text, and the error that a dry run predicts.
pub(super) struct Outcome {
    pub(super) lines: Vec<String>,
    pub(super) rejection: Option<ErrorBody>,
}

impl Mutation<'_> {
    /// Sends the request and prints the response. On a terminal, confirms a dry run first.
    pub(super) async fn run<T: DeserializeOwned>(
        mut self,
        client: &Client,
        screen: &Screen,
        change: &ChangeArguments,
        describe: impl Fn(T) -> Outcome,
    ) -> CommandResult {
        self.body["requestedBy"] = change.requested_by(client.user())?.into();
        if !change.dry_run && change.needs_confirmation() {
            self.body["dryRun"] = true.into();
            let plan = describe(client.mutate(self.method.clone(), self.path, &self.body).await?.value);
            let mut summary = plan.lines.join(" ");
            if let Some(rejection) = plan.rejection {
                summary.push_str(&format!(" - {WOULD_BE_REJECTED}: {}", rejection.message));
            }
            confirm(&summary)?;
        }
        self.body["dryRun"] = change.dry_run.into();
        let response = client.mutate(self.method, self.path, &self.body).await?;
        let Outcome { lines, rejection } = describe(response.value);
        if screen.is_json() {
            screen.json(&response.text)?;
        } else {
            let note = if change.dry_run { "dry run, nothing was changed: " } else { "" };
            let lines: Vec<String> = lines.iter().map(|line| escaped(line)).collect();
            screen.print(&format!("{note}{}", lines.join("\n")))?;
        }
        let Some(rejection) = rejection else { return Ok(()) };
        Err(would_be_rejected(api_error(rejection.error_code, &rejection.message)))
    }
}
