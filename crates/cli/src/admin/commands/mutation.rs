//! Sends a change, or asks the coordinator for its dry run.

use reqwest::Method;
use rsc_process::log_writer::print_line;
use rsc_protocol::ErrorBody;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::admin::api::client::{Client, ResponseBody};
use crate::admin::args::ChangeArguments;
use crate::admin::error::{CommandError, CommandResult, Exit, api_error};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;
use crate::admin::prompt::confirm;

pub(super) const WOULD_BE_REJECTED: &str = "the request would be rejected";

/// A request without its `requestedBy`, `reason` and `dryRun` fields.
pub(super) struct Mutation<'a> {
    pub(super) method: Method,
    pub(super) path: &'a [&'a str],
    pub(super) body: Value,
}

/// A response as text, and the error that a dry run predicts.
pub(super) struct Outcome {
    pub(super) lines: Vec<String>,
    pub(super) rejection: Option<ErrorBody>,
    /// Whether the request matches nothing, which needs no confirmation.
    pub(super) is_empty: bool,
}

/// The dry run that precedes a confirmation.
enum Plan {
    Change {
        summary: Vec<String>,
        /// The request fields that limit the change to what the summary describes.
        confirm_with: Map<String, Value>,
    },
    /// There is nothing to change, and so nothing to confirm.
    Empty { outcome: Outcome, response: String },
}

impl Outcome {
    pub(super) fn line(text: String) -> Self {
        Self::lines(vec![text])
    }

    pub(super) fn lines(lines: Vec<String>) -> Self {
        Outcome { lines, rejection: None, is_empty: false }
    }

    /// Prints the lines after `note`, or the JSON `response`. Fails if a rejection is predicted.
    fn print(self, screen: &Screen, note: &str, response: &str) -> CommandResult {
        if screen.is_json() {
            screen.json(response)?;
        } else {
            let lines: Vec<String> = self.lines.iter().map(|line| escaped(line)).collect();
            screen.print(&format!("{note}{}", lines.join("\n")))?;
        }
        print_warnings(&warnings_of(response));
        let Some(rejection) = self.rejection else { return Ok(()) };
        Err(would_be_rejected(api_error(rejection.error_code, &rejection.message)))
    }
}

impl Mutation<'_> {
    /// Like [`Self::send`], but on a terminal the user confirms a dry run first.
    ///
    /// The request then covers no more than the dry run has shown.
    pub(super) async fn run<T: DeserializeOwned>(
        mut self,
        client: &Client,
        screen: &Screen,
        change: &ChangeArguments,
        describe: impl Fn(T) -> Outcome,
    ) -> CommandResult {
        if !self.confirm(client, screen, change, &describe).await? {
            return Ok(());
        }
        self.send(client, screen, change, describe).await
    }

    /// On a terminal, has the user confirm a dry run. Returns `false` if there is nothing to change.
    pub(super) async fn confirm<T: DeserializeOwned>(
        &mut self,
        client: &Client,
        screen: &Screen,
        change: &ChangeArguments,
        describe: impl Fn(T) -> Outcome,
    ) -> CommandResult<bool> {
        if change.dry_run || !change.needs_confirmation() {
            return Ok(true);
        }
        match self.plan(client, change, describe).await? {
            Plan::Empty { outcome, response } => outcome.print(screen, "", &response).map(|()| false),
            Plan::Change { summary, confirm_with } => {
                confirm(&summary)?;
                for (name, value) in confirm_with {
                    self.body[name] = value;
                }
                Ok(true)
            }
        }
    }

    /// Sends the request, or its dry run with `--dry-run`, and prints the response.
    pub(super) async fn send<T: DeserializeOwned>(
        self,
        client: &Client,
        screen: &Screen,
        change: &ChangeArguments,
        describe: impl Fn(T) -> Outcome,
    ) -> CommandResult {
        let response = self.request(client, change, change.dry_run).await?;
        let note = if change.dry_run { "dry run, nothing was changed: " } else { "" };
        describe(response.value).print(screen, note, &response.text)
    }

    /// Requests the dry run for the confirmation prompt.
    async fn plan<T: DeserializeOwned>(
        &self,
        client: &Client,
        change: &ChangeArguments,
        describe: impl Fn(T) -> Outcome,
    ) -> CommandResult<Plan> {
        let response = match self.request(client, change, true).await {
            Ok(response) => response,
            // The conflict may clear in the meantime.
            Err(error) if error.exit == Exit::Conflict => {
                let summary = vec![would_be_rejected(error).message];
                return Ok(Plan::Change { summary, confirm_with: Map::new() });
            }
            Err(error) => return Err(error),
        };
        let outcome = describe(response.value);
        if outcome.is_empty {
            return Ok(Plan::Empty { outcome, response: response.text });
        }
        let mut summary = outcome.lines;
        summary.extend(warnings_of(&response.text).iter().map(|warning| format!("warning: {warning}")));
        summary
            .extend(outcome.rejection.map(|rejection| format!("{WOULD_BE_REJECTED}: {}", rejection.message)));
        Ok(Plan::Change { summary, confirm_with: field_of(&response.text, "confirmWith") })
    }

    /// Sends the request with `requestedBy`, `reason` and `dryRun`, and returns the response.
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        client: &Client,
        change: &ChangeArguments,
        dry_run: bool,
    ) -> CommandResult<ResponseBody<T>> {
        let mut body = self.body.clone();
        body["requestedBy"] = change.requested_by(client.user()).into();
        body["reason"] = change.reason.clone().into();
        body["dryRun"] = dry_run.into();
        client.mutate(self.method.clone(), self.path, &body).await
    }
}

/// Marks `error` as the prediction of a dry run, keeping its exit code.
pub(super) fn would_be_rejected(error: CommandError) -> CommandError {
    CommandError { message: format!("{WOULD_BE_REJECTED}: {error}"), ..error }
}

/// Returns the `warnings` of a JSON response.
fn warnings_of(response: &str) -> Vec<String> {
    field_of(response, "warnings")
}

/// Returns a field of a JSON response, or the default if it is missing or has another type.
fn field_of<T: DeserializeOwned + Default>(response: &str, name: &str) -> T {
    let mut response: Value = serde_json::from_str(response).unwrap_or_default();
    let value = response.get_mut(name).map(Value::take).unwrap_or_default();
    serde_json::from_value(value).unwrap_or_default()
}

/// Prints warnings to standard error.
pub(super) fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_line(&escaped(&format!("warning: {warning}")));
    }
}
