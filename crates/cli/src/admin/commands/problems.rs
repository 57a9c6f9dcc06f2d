//! Prints the problems that the coordinator has found. No command derives any of its own.

use rsc_protocol::memory::FillingNode;
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::pending::MAX_KEY_BYTES;
use rsc_protocol::problems::{GroupProblems, Problem, ProblemKind, Severity};

use super::selection::key_text;
use crate::admin::api::client::Client;
use crate::admin::error::CommandResult;
use crate::admin::output::format::{Field, Tone, escaped, toned, wire_name};
use crate::admin::output::screen::Screen;

/// Returns a group's status: the kind of its most serious problem, or `OK`.
pub(super) fn status(problems: &[Problem]) -> Field {
    let Some(problem) = problems.first() else { return toned("OK", Tone::Good) };
    let tone = match problem.severity {
        Severity::Error => Tone::Bad,
        Severity::Warning => Tone::Waiting,
        Severity::Info => Tone::Dim,
    };
    toned(wire_name(problem.kind), tone)
}

/// Returns an escaped line for each problem, which starts with `prefix`, and others for its details.
fn lines<'p>(prefix: &str, problems: impl IntoIterator<Item = &'p Problem>) -> Vec<String> {
    let mut lines = Vec::new();
    for Problem { kind, severity, message, hint, common_error, key, .. } in problems {
        let severity = wire_name(severity).to_lowercase();
        lines.push(escaped(&format!("{severity}: {prefix}{}: {message}", wire_name(kind))));
        lines.extend(common_error.iter().map(|error| escaped(&format!("  commonest error: \"{error}\""))));
        lines.extend(key.iter().map(|key| format!("  {}", describe_key(key))));
        lines.extend(hint.iter().map(|hint| escaped(&format!("  hint: {hint}"))));
    }
    lines
}

/// Names the key that a problem is about, as escaped text.
fn describe_key(key: &FieldText) -> String {
    // A long key is cut after a whole character, which has up to four bytes.
    let may_be_cut = key.0.len() + 4 > MAX_KEY_BYTES;
    let label = if may_be_cut { "key starts with" } else { "key" };
    escaped(&format!("{label}: \"{}\"", key_text(key)))
}

/// Describes the problems of the one group that a command is about, as escaped lines.
pub(super) fn describe<'p>(problems: impl IntoIterator<Item = &'p Problem>) -> Vec<String> {
    lines("", problems)
}

/// Describes the problems of one of several groups, as escaped lines.
pub(super) fn describe_named(stream: &str, group: &str, problems: &[Problem]) -> Vec<String> {
    lines(&format!("{stream}/{group}: "), problems)
}

/// Describes the problems of several groups, as escaped lines.
pub(super) fn describe_groups(groups: &[GroupProblems]) -> Vec<String> {
    let describe =
        |group: &GroupProblems| describe_named(&group.stream_prefix, &group.consumer_group, &group.problems);
    groups.iter().flat_map(describe).collect()
}

/// Describes the Redis nodes that are close to `maxmemory` and their largest streams, as escaped lines.
pub(super) fn describe_nodes(nodes: &[FillingNode]) -> Vec<String> {
    let mut lines = Vec::new();
    for node in nodes {
        lines.push(escaped(&format!(
            "warning: {}: {}",
            wire_name(ProblemKind::RedisFillingUp),
            node.message
        )));
        for stream in &node.largest_streams {
            lines.push(escaped(&format!("  {}", stream.message)));
            lines.extend(stream.key.iter().map(|key| format!("    {}", describe_key(key))));
            lines.push(escaped(&format!("    hint: {}", stream.hint)));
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
