//! Prints the problems that the coordinator has found. No command derives any of its own.

use rsc_protocol::memory::MemoryProblem;
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::pending::MAX_KEY_BYTES;
use rsc_protocol::problems::{Action, GroupProblems, NextStep, Problem, ProblemKind, Severity};
use rsc_protocol::shell_command;

use super::selection::{REST_IN_LOG, error_text};
use crate::admin::api::client::Client;
use crate::admin::error::CommandResult;
use crate::admin::output::format::{Field, Tone, escaped, quoted, toned, unknown, wire_name};
use crate::admin::output::screen::Screen;

/// The names of a stream and of one of its groups.
#[derive(Clone, Copy)]
pub(super) struct Names<'n> {
    pub(super) stream: &'n str,
    pub(super) group: &'n str,
}

/// Returns a group's status: the kind of its most serious problem, or `OK`.
///
/// Until the group has been sampled, nothing shows that messages flow, so it is unknown instead of `OK`.
pub(super) fn status(problems: &[Problem], is_sampled: bool) -> Field {
    match problems.first() {
        Some(problem) => toned(wire_name(problem.kind), tone(problem.severity)),
        None if is_sampled => toned("OK", Tone::Good),
        None => unknown(),
    }
}

pub(super) fn tone(severity: Severity) -> Tone {
    match severity {
        Severity::Error => Tone::Bad,
        Severity::Warning | Severity::Other(_) => Tone::Waiting,
        Severity::Info => Tone::Dim,
    }
}

/// Returns the escaped line with a problem's severity, `prefix`, kind and title.
pub(super) fn headline(prefix: &str, Problem { kind, severity, title, .. }: &Problem) -> String {
    let severity = wire_name(severity).to_lowercase();
    escaped(&format!("{severity}: {prefix}{}: {title}", wire_name(kind)))
}

/// Describes each problem in full, as escaped lines. Its headline has `prefix`.
fn lines<'p>(prefix: &str, names: Names<'_>, problems: impl IntoIterator<Item = &'p Problem>) -> Vec<String> {
    let mut lines = Vec::new();
    for problem in problems {
        let Problem { detail, next_step, common_error, key, tenant, .. } = problem;
        lines.push(headline(prefix, problem));
        lines.push(escaped(&format!("  {detail}")));
        let common_error = common_error.as_deref().map(|error| error_text(error, REST_IN_LOG));
        lines.extend(common_error.map(|error| escaped(&format!("  commonest error: \"{error}\""))));
        lines.extend(key.iter().map(|key| format!("  {}", describe_key(key))));
        lines.extend(
            tenant.iter().map(|name| {
                escaped(&format!("  tenant with the largest backlog: {}", quoted(name.as_ref())))
            }),
        );
        lines.extend(next_step.iter().map(|step| format!("  {}", describe_step(step, names))));
    }
    lines
}

/// Returns the escaped line for a step.
fn describe_step(step: &NextStep, names: Names<'_>) -> String {
    escaped(&format!("next step: {}", step_with_command(step, names.stream, names.group)))
}

/// Returns the unescaped text of a step, which ends with its command unless it has named that already.
#[must_use]
pub fn step_with_command(step: &NextStep, stream: &str, group: &str) -> String {
    match command(&step.action, Names { stream, group }) {
        Some(command) if !step.text.contains(&command) => format!("{}: {command}", step.text),
        _ => step.text.clone(),
    }
}

/// Returns the command that performs `action`, unless only a newer version has one.
fn command(action: &Action, Names { stream, group }: Names<'_>) -> Option<String> {
    let of_group = |subcommand: &str, flags: &str| shell_command(subcommand, &[stream, group], flags);
    let command = match action {
        Action::ShowKeys => of_group("pending", ""),
        Action::ShowMembers => of_group("describe", "--all"),
        Action::ShowLag => of_group("lag", ""),
        Action::ShowDeadLetters => of_group("dlq list", ""),
        Action::ShowResize => shell_command("migrations", &[stream], ""),
        Action::ShowHealth => "rsc health".to_owned(),
        Action::RunDoctor => "rsc doctor".to_owned(),
        Action::Resume => of_group("resume", ""),
        Action::Seek { to } => of_group("seek", &format!("--to {to} --dry-run")),
        Action::CancelSeek => of_group("seek", "--cancel"),
        Action::RepairShards => shell_command("repair shards", &[stream], ""),
        Action::SetRetention => shell_command("retention", &[stream], "--default --dry-run"),
        Action::Resize { shard_count } => shell_command("scale", &[stream, &shard_count.to_string()], ""),
        Action::RollBack { resharding_id } => shell_command("rollback", &[stream, group, resharding_id], ""),
        Action::Evict { member_id } => shell_command("evict", &[stream, group, member_id], ""),
        Action::RemoveFromRedis { consumer_group } => {
            shell_command("delete", &[stream, consumer_group], "--from-redis --reason TEXT")
        }
        Action::Other(_) => return None,
    };
    Some(command)
}

/// Names the key that a problem is about, as escaped text.
fn describe_key(key: &FieldText) -> String {
    // A long key is cut after a whole character, which has up to four bytes.
    let may_be_cut = key.0.len() + 4 > MAX_KEY_BYTES;
    let label = if may_be_cut { "key starts with" } else { "key" };
    escaped(&format!("{label}: {}", quoted(key.as_ref())))
}

/// Describes the problems of the one group that a command is about, as escaped lines.
pub(super) fn describe<'p>(names: Names<'_>, problems: impl IntoIterator<Item = &'p Problem>) -> Vec<String> {
    lines("", names, problems)
}

/// Describes the problems of several groups in full, as escaped lines.
pub(super) fn describe_groups(groups: &[GroupProblems]) -> Vec<String> {
    groups.iter().flat_map(|group| describe_of_group(group, &group.problems)).collect()
}

/// Describes some `problems` of a group among several, as escaped lines.
pub(super) fn describe_of_group<'p>(
    group: &GroupProblems,
    problems: impl IntoIterator<Item = &'p Problem>,
) -> Vec<String> {
    let GroupProblems { stream_prefix: stream, consumer_group: group, .. } = group;
    lines(&format!("{stream}/{group}: "), Names { stream, group }, problems)
}

/// Lists the titles of the groups' problems, and then the command that has the details, as escaped lines.
pub(super) fn list_titles(groups: &[GroupProblems]) -> Vec<String> {
    let mut lines = Vec::new();
    for GroupProblems { stream_prefix, consumer_group, problems } in groups {
        let prefix = format!("{stream_prefix}/{consumer_group}: ");
        lines.extend(problems.iter().map(|problem| headline(&prefix, problem)));
    }
    // Problems of several members can have the same title.
    lines.dedup();
    let affected = groups.iter().filter_map(|group| Some((group.problems.first()?.severity, group)));
    if let Some((_, worst)) = affected.min_by_key(|(severity, _)| *severity) {
        let describe = shell_command("describe", &[&worst.stream_prefix, &worst.consumer_group], "");
        lines.push(format!("for details and next steps: {describe}"));
    }
    lines
}

/// Removes the problems that [`describe_nodes`] has, which every group on a node would repeat.
pub(super) fn without_nodes(mut groups: Vec<GroupProblems>) -> Vec<GroupProblems> {
    for group in &mut groups {
        group.problems.retain(|problem| !problem.is_about_node());
    }
    groups
}

/// Describes a problem of a Redis node, as escaped lines.
pub(super) fn describe_node(problem: &Problem) -> Vec<String> {
    let mut lines = vec![headline("", problem), escaped(&format!("  {}", problem.detail))];
    // Its command would print these lines again.
    lines.extend(problem.next_step.iter().map(|step| escaped(&format!("  next step: {}", step.text))));
    lines
}

/// Describes the memory problems of Redis nodes and their largest streams, as escaped lines.
pub(super) fn describe_nodes(nodes: &[MemoryProblem]) -> Vec<String> {
    let mut lines = Vec::new();
    for MemoryProblem { problem, largest_streams, .. } in nodes {
        lines.extend(describe_node(problem));
        for stream in largest_streams {
            let group = stream.consumer_group.as_deref().unwrap_or_default();
            let names = Names { stream: &stream.stream_prefix, group };
            lines.push(escaped(&format!("  {}", stream.detail)));
            lines.extend(stream.key.iter().map(|key| format!("    {}", describe_key(key))));
            lines.push(format!("    {}", describe_step(&stream.next_step, names)));
        }
    }
    lines
}

pub(super) fn print(screen: &Screen, lines: &[String]) -> CommandResult {
    lines.iter().try_for_each(|line| screen.print(line))
}

/// Fetches the problems of a stream's groups, which can delay its resize. Best effort.
pub(super) async fn fetch_for_resize(client: &Client, stream: &str) -> Vec<GroupProblems> {
    let mut groups = client.groups(Some(stream)).await.unwrap_or_default().groups;
    for group in &mut groups {
        // The caller shows the resize itself in more detail.
        group.problems.retain(|problem| problem.kind != ProblemKind::Resizing);
    }
    GroupProblems::of(groups)
}
