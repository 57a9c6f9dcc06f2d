//! `rsc health`: shows readiness and problems. Problems do not change the exit code, because
//! restarting a container does not fix them.

use clap::Args;
use futures_util::future::join_all;
use rsc_protocol::instance::Health;
use rsc_protocol::pluralize;
use serde_json::json;

use super::problems;
use crate::admin::api::client::Client;
use crate::admin::args::CommonArguments;
use crate::admin::error::{CommandError, CommandResult};
use crate::admin::output::format::{escaped, wire_name};
use crate::admin::output::screen::Screen;

/// Check whether coordinators are ready, and show their problems.
///
/// Exits with 0 if every listed coordinator is ready, even if it reports problems. Exits with 5 if
/// any is unreachable, is shutting down or cannot reach Redis, and with 1 if its report cannot be
/// read. Showing problems needs a login if the coordinator requires one.
#[derive(Args, Clone, Debug)]
pub struct HealthArguments {
    /// Check only that the process responds, regardless of Redis
    #[arg(long)]
    live: bool,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// A coordinator's health report.
enum Report {
    NotRequested,
    Unknown { reason: String },
    Unreadable(CommandError),
    Known(Box<Health>),
}

impl Report {
    fn check_readable(self) -> CommandResult {
        if let Report::Unreadable(error) = self { Err(error) } else { Ok(()) }
    }
}

pub(crate) async fn health(client: &Client, screen: &Screen, arguments: &HealthArguments) -> CommandResult {
    let probe = if arguments.live { "livez" } else { "readyz" };
    let status = if arguments.live { "alive" } else { "ready" };
    let results = client.probe(probe).await;
    let reports = results.iter().enumerate().map(|(position, (_, result))| async move {
        if arguments.live || result.is_err() {
            return Report::NotRequested;
        }
        match client.health(position).await {
            Ok(Ok(health)) => Report::Known(Box::new(health)),
            Ok(Err(reason)) => Report::Unknown { reason },
            Err(error) => Report::Unreadable(error),
        }
    });
    let reports = join_all(reports).await;
    if screen.is_json() {
        let rows = results.iter().zip(&reports).map(|((coordinator, result), report)| {
            let reason = result.as_ref().err().map(ToString::to_string);
            let health = if let Report::Known(health) = report { Some(health) } else { None };
            json!({"coordinator": coordinator, status: result.is_ok(), "message": reason, "health": health})
        });
        screen.json(&json!({"coordinators": rows.collect::<Vec<_>>()}).to_string())?;
    } else {
        for ((coordinator, _), report) in
            results.iter().zip(&reports).filter(|((_, result), _)| result.is_ok())
        {
            problems::print(screen, &describe(&format!("{coordinator} is {status}"), report))?;
        }
    }
    let errors: Vec<CommandError> = results.into_iter().filter_map(|(_, result)| result.err()).collect();
    let Some(first) = errors.first() else { return reports.into_iter().try_for_each(Report::check_readable) };
    let lines: Vec<String> = errors.iter().map(|reason| format!("not {status}: {reason}")).collect();
    Err(CommandError::new(first.exit, lines.join("\n")))
}

/// Continues `readiness` with the report, as escaped lines.
fn describe(readiness: &str, report: &Report) -> Vec<String> {
    let health = match report {
        Report::NotRequested => return vec![escaped(readiness)],
        Report::Unknown { reason } => {
            let reason = reason.replace('\n', "; ");
            return vec![escaped(&format!("{readiness}; its problems are unknown: {reason}"))];
        }
        Report::Unreadable(_) => return vec![escaped(&format!("{readiness}; its report cannot be read"))],
        Report::Known(health) => health,
    };
    let mut lines = vec![match &health.reason {
        Some(reason) => escaped(&format!("{readiness}, but {}: {reason}", wire_name(health.status))),
        None => escaped(readiness),
    }];
    if health.unsampled_groups > 0 {
        let groups = pluralize(health.unsampled_groups as u64, "group");
        lines.push(format!("unknown: whether messages flow in {groups}, until the first sample"));
    }
    for group in &health.unhealthy_groups {
        let name = format!("{}/{}", group.stream_prefix, group.consumer_group);
        let message = group.message.as_deref().unwrap_or_default();
        lines.push(escaped(&format!("error: {name}: UNAVAILABLE: {message}")));
    }
    let replica_warnings = health.store.replica_warnings.iter();
    lines.extend(replica_warnings.map(|warning| escaped(&format!("warning: {}", warning.message))));
    lines.extend(problems::describe_nodes(&health.memory_problems));
    for groups in [&health.degraded_groups, &health.group_warnings] {
        lines.extend(problems::describe_groups(&problems::without_nodes(groups.clone())));
    }
    lines.extend(health.persistence_problems.iter().flat_map(problems::describe_node));
    lines
}
