//! Sends a change, and limits it to the plan that the user has confirmed.

use reqwest::Method;
use rsc_process::log_writer::print_line;
use rsc_protocol::{ErrorBody, ErrorCode};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::admin::api::client::{Client, ResponseBody};
use crate::admin::args::ChangeArguments;
use crate::admin::error::{CommandError, CommandResult, Exit, api_error};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;
use crate::admin::prompt::confirm;

pub(super) const WOULD_BE_REJECTED: &str = "the request would be rejected";
const UNLIMITED_WARNING: &str = "warning: the coordinator will not limit the change to this plan";
const MAX_PLANS: u32 = 5;
const OUTDATED_HINT: &str = "run the command again, and during an upgrade connect to one coordinator \
     instead of a load balancer";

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
    /// Whether the plan may go ahead without a question.
    pub(super) is_harmless: bool,
    /// Whether the request names exactly what it changes, and so needs no `confirmWith`.
    pub(super) names_its_target: bool,
}

/// The end of [`Mutation::plan_and_send`].
enum Planned<T> {
    Sent(ResponseBody<T>),
    /// The dry run has found nothing to change.
    Empty {
        outcome: Outcome,
        response: String,
    },
}

impl Outcome {
    pub(super) fn line(text: String) -> Self {
        Self::lines(vec![text])
    }

    pub(super) fn lines(lines: Vec<String>) -> Self {
        Outcome { lines, rejection: None, is_empty: false, is_harmless: false, names_its_target: false }
    }

    /// Returns the text above the confirmation prompt. `response` is the dry run's JSON.
    fn into_summary(self, response: &str) -> Vec<String> {
        let mut summary = self.lines;
        summary.extend(warnings_of(response).iter().map(|warning| format!("warning: {warning}")));
        summary.extend(self.rejection.map(|rejection| format!("{WOULD_BE_REJECTED}: {}", rejection.message)));
        summary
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
        self,
        client: &Client,
        screen: &Screen,
        change: &ChangeArguments,
        describe: impl Fn(T) -> Outcome,
    ) -> CommandResult {
        if change.dry_run || !change.needs_confirmation() {
            return self.send(client, screen, change, describe).await;
        }
        match self.plan_and_send::<T, T>(client, change, |plan| Ok(describe(plan))).await? {
            Planned::Sent(response) => describe(response.value).print(screen, "", &response.text),
            Planned::Empty { outcome, response } => outcome.print(screen, "", &response),
        }
    }

    /// Makes a change whose plan is never empty, and returns the response. It is planned first if `has_plan`.
    pub(super) async fn apply<P: DeserializeOwned, T: DeserializeOwned>(
        &self,
        client: &Client,
        change: &ChangeArguments,
        has_plan: bool,
        review: impl Fn(P) -> CommandResult<Outcome>,
    ) -> CommandResult<ResponseBody<T>> {
        if change.dry_run || !has_plan {
            return self.request(client, change, change.dry_run).await;
        }
        match self.plan_and_send(client, change, review).await? {
            Planned::Sent(response) => Ok(response),
            Planned::Empty { outcome, .. } => Err(CommandError::failed(outcome.lines.join("; "))),
        }
    }

    /// Has the user confirm a dry run, and sends the request with its `confirmWith`.
    ///
    /// If the plan is outdated or has expired by then, the user is asked about the new one.
    async fn plan_and_send<P: DeserializeOwned, T: DeserializeOwned>(
        &self,
        client: &Client,
        change: &ChangeArguments,
        review: impl Fn(P) -> CommandResult<Outcome>,
    ) -> CommandResult<Planned<T>> {
        let mut plans = 0;
        loop {
            plans += 1;
            let plan = self.plan(client, change).await?;
            let outcome = review(plan.value)?;
            if outcome.is_empty {
                return Ok(Planned::Empty { outcome, response: plan.text });
            }
            let confirm_with: Map<String, Value> = field_of(&plan.text, "confirmWith");
            if !outcome.is_harmless {
                let is_limited = outcome.names_its_target || !confirm_with.is_empty();
                let mut summary = outcome.into_summary(&plan.text);
                summary.extend((!is_limited).then(|| UNLIMITED_WARNING.to_owned()));
                confirm(&summary)?;
            }
            let mut body = self.body.clone();
            for (name, value) in confirm_with {
                body[name] = value;
            }
            let confirmed = Mutation { method: self.method.clone(), path: self.path, body };
            match confirmed.send_until_accepted(client, change, plans).await {
                Err(error) if error.code != Some(ErrorCode::PlanOutdated) => return Err(error),
                Err(error) if plans == MAX_PLANS => return Err(error.with_hint(OUTDATED_HINT)),
                Err(error) => print_line(&escaped(&error.message)),
                Ok(response) => return Ok(Planned::Sent(response)),
            }
        }
    }

    /// Sends a confirmation up to `attempts` times, while it gets `PLAN_OUTDATED`, which changes nothing.
    ///
    /// A coordinator refuses the plan of another version, and a load balancer that takes turns would send
    /// every plan to one version and every first confirmation to the other.
    async fn send_until_accepted<T: DeserializeOwned>(
        &self,
        client: &Client,
        change: &ChangeArguments,
        attempts: u32,
    ) -> CommandResult<ResponseBody<T>> {
        for _ in 1..attempts {
            match self.request(client, change, false).await {
                Err(error) if error.code == Some(ErrorCode::PlanOutdated) => {}
                result => return result,
            }
        }
        self.request(client, change, false).await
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
    async fn plan<P: DeserializeOwned>(
        &self,
        client: &Client,
        change: &ChangeArguments,
    ) -> CommandResult<ResponseBody<P>> {
        match self.request(client, change, true).await {
            // The conflict may clear in the meantime. The user has then yet to see a plan.
            Err(error) if error.exit == Exit::Conflict && change.needs_confirmation() => {
                confirm(&[would_be_rejected(error).message])?;
                self.request(client, change, true).await
            }
            result => result,
        }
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
