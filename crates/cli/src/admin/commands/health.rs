//! `rsc health`: shows readiness and problems. Problems do not change the exit code, because
//! restarting a container does not fix them.

use std::slice;

use clap::Args;
use futures_util::future::join_all;
use rsc_protocol::instance::Health;
use rsc_protocol::pluralize;
use rsc_protocol::problems::{ProblemKind, Severity};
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
        let mut findings = Vec::new();
        for ((coordinator, _), report) in
            results.iter().zip(&reports).filter(|((_, result), _)| result.is_ok())
        {
            screen.print(&escaped(&describe(&format!("{coordinator} is {status}"), report)))?;
            if let Report::Known(health) = report {
                findings.push((coordinator.to_string(), findings_of(health)));
            }
        }
        problems::print(screen, &merge(&findings))?;
    }
    let errors: Vec<CommandError> = results.into_iter().filter_map(|(_, result)| result.err()).collect();
    let Some(first) = errors.first() else { return reports.into_iter().try_for_each(Report::check_readable) };
    let lines: Vec<String> = errors.iter().map(|reason| format!("not {status}: {reason}")).collect();
    Err(CommandError::new(first.exit, lines.join("\n")))
}

/// Continues `readiness` with the status in the report.
fn describe(readiness: &str, report: &Report) -> String {
    match report {
        Report::NotRequested => readiness.to_owned(),
        Report::Unknown { reason } => {
            format!("{readiness}; its problems are unknown: {}", reason.replace('\n', "; "))
        }
        Report::Unreadable(_) => format!("{readiness}; its report cannot be read"),
        Report::Known(health) => match &health.reason {
            Some(reason) => format!("{readiness}, but {}: {reason}", wire_name(health.status)),
            None => readiness.to_owned(),
        },
    }
}

/// One problem in a coordinator's report.
struct Finding {
    subject: Subject,
    /// They are escaped.
    lines: Vec<String>,
}

/// Identifies a finding. Its text cannot, because each coordinator measures counts and ages on its own.
#[derive(PartialEq)]
enum Subject {
    /// A finding whose text has no measurement.
    Text(String),
    Node {
        node: String,
        title: String,
    },
    Group {
        stream: String,
        group: String,
        kind: ProblemKind,
        severity: Severity,
        member_id: Option<String>,
    },
}

impl Finding {
    fn of_text(lines: Vec<String>) -> Self {
        Finding { subject: Subject::Text(lines.concat()), lines }
    }

    fn of_line(line: &str) -> Self {
        Finding::of_text(vec![escaped(line)])
    }
}

fn findings_of(health: &Health) -> Vec<Finding> {
    let mut findings = Vec::new();
    if health.unsampled_groups > 0 {
        let groups = pluralize(health.unsampled_groups as u64, "group");
        findings.push(Finding::of_line(&format!(
            "unknown: whether messages flow in {groups}, until the first sample"
        )));
    }
    for group in &health.unhealthy_groups {
        let name = format!("{}/{}", group.stream_prefix, group.consumer_group);
        let message = group.message.as_deref().unwrap_or_default();
        findings.push(Finding::of_line(&format!("error: {name}: UNAVAILABLE: {message}")));
    }
    for warning in &health.store.replica_warnings {
        findings.push(Finding::of_line(&format!("warning: {}", warning.message)));
    }
    for node in &health.memory_problems {
        let subject = Subject::Node { node: node.node.clone(), title: node.problem.title.clone() };
        findings.push(Finding { subject, lines: problems::describe_nodes(slice::from_ref(node)) });
    }
    for group in health.degraded_groups.iter().chain(&health.group_warnings) {
        for problem in group.problems.iter().filter(|problem| !problem.is_about_node()) {
            let subject = Subject::Group {
                stream: group.stream_prefix.clone(),
                group: group.consumer_group.clone(),
                kind: problem.kind,
                severity: problem.severity,
                member_id: problem.member_id.clone(),
            };
            findings.push(Finding { subject, lines: problems::describe_of_group(group, [problem]) });
        }
    }
    let of_redis = health.persistence_problems.iter().chain(&health.isolation_problem);
    findings.extend(of_redis.map(problems::describe_node).map(Finding::of_text));
    findings
}

/// Returns the lines of each coordinator's findings, with those that several have only once.
///
/// A finding names its coordinators unless all have it.
fn merge(by_coordinator: &[(String, Vec<Finding>)]) -> Vec<String> {
    let mut merged: Vec<(&Finding, Vec<&str>)> = Vec::new();
    for (coordinator, findings) in by_coordinator {
        let coordinator = coordinator.as_str();
        for finding in findings {
            // One report can have several findings with the same subject, such as in different shards.
            let known = merged.iter_mut().find(|(known, reporters)| {
                known.subject == finding.subject && !reporters.contains(&coordinator)
            });
            match known {
                Some((_, reporters)) => reporters.push(coordinator),
                None => merged.push((finding, vec![coordinator])),
            }
        }
    }
    let mut lines = Vec::new();
    for (finding, reporters) in merged {
        lines.extend_from_slice(&finding.lines);
        if reporters.len() < by_coordinator.len() {
            lines.push(escaped(&format!("  reported only by {}", reporters.join(", "))));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_shared_findings_once_and_names_the_coordinators_of_the_others() {
        let finding = |node: &str, line: &str| Finding {
            subject: Subject::Node { node: node.to_owned(), title: "Redis is filling up".to_owned() },
            lines: vec![line.to_owned()],
        };
        let lines = merge(&[
            ("first".to_owned(), vec![finding("a", "a uses 91%")]),
            ("second".to_owned(), vec![finding("b", "b uses 90%"), finding("a", "a uses 92%")]),
        ]);
        assert_eq!(lines, ["a uses 91%", "b uses 90%", "  reported only by second"]);
    }
}
