//! Findings and their text and JSON output.

use std::borrow::Cow;

use rsc_protocol::Timestamp;
use rsc_protocol::problems::{Problem, Severity};
use serde::Serialize;
use serde_json::{Value, json};

use crate::config::one_line;

/// The stable finding IDs in check order, excluding `invariant.*`. Documented in docs/reference/doctor.md.
const IDS: &[&str] = &[
    "configuration",
    "connection",
    "nodes",
    "sentinels",
    "mode",
    "role",
    "version",
    "settings",
    "commands",
    "commands.arguments",
    "commands.consumers",
    "commands.ack",
    "eviction",
    "persistence",
    "persistence.acl",
    "replicas",
    "server-timeouts",
    "timeouts",
    "clock",
    "clock.nodes",
    "slots",
    "deployment",
    "writes",
    "acl",
    "acl.optional",
    "memory",
    "index",
    "index.type",
    "index.ttl",
    "index.empty",
    "index.unindexed",
    "index.missing",
    "index.deleted",
    "index.foreign",
    "records",
    "metadata.type",
    "metadata.unreadable",
    "metadata.schema",
    "metadata.format",
    "metadata.revision",
    "metadata.foreign",
    "metadata.ttl",
    "metadata.clock",
    "metadata.correction",
    "metadata.tombstone",
    "history.type",
    "mutexes",
    "mutex.ttl",
    "mutex.type",
    "stream.count",
    "shards",
    "shard.clock",
    "shard.rights",
    "shard.missing",
    "shard.full",
    "shard.trimmed",
    "shard.unread",
    "retention",
    "load-time",
];

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    Info,
    /// The check could not run.
    Unknown,
    /// Likely to cause a problem later.
    Warning,
    /// Broken now, or will lose data at the next failure.
    Error,
}

impl Level {
    const ALL: [Level; 5] = [Level::Error, Level::Warning, Level::Unknown, Level::Info, Level::Ok];

    fn label(self) -> &'static str {
        match self {
            Level::Ok => "ok",
            Level::Info => "info",
            Level::Unknown => "unknown",
            Level::Warning => "warning",
            Level::Error => "error",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) id: Cow<'static, str>,
    pub(super) level: Level,
    /// A server address, Redis key, group or configuration key.
    pub(super) subject: String,
    pub(super) message: String,
    /// The suggested fix, if any.
    #[serde(rename = "remedy")]
    pub(super) hint: Option<String>,
}

/// All findings, in the order of the checks.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) findings: Vec<Finding>,
    /// Redis time at the start of the run, if available.
    pub(super) checked_at: Option<Timestamp>,
}

impl Report {
    fn push(
        &mut self,
        level: Level,
        id: impl Into<Cow<'static, str>>,
        subject: impl Into<String>,
        message: impl Into<String>,
        hint: Option<String>,
    ) {
        let id = id.into();
        debug_assert!(IDS.contains(&id.as_ref()) || id.starts_with("invariant."), "unknown finding ID {id}");
        self.findings.push(Finding { id, level, subject: subject.into(), message: message.into(), hint });
    }

    pub(super) fn ok(&mut self, id: &'static str, subject: impl Into<String>, message: impl Into<String>) {
        self.push(Level::Ok, id, subject, message, None);
    }

    pub(super) fn info(&mut self, id: &'static str, subject: impl Into<String>, message: impl Into<String>) {
        self.push(Level::Info, id, subject, message, None);
    }

    /// Records that a check could not run.
    pub(super) fn unknown(
        &mut self,
        id: &'static str,
        subject: impl Into<String>,
        reason: impl Into<String>,
    ) {
        self.push(Level::Unknown, id, subject, reason, None);
    }

    pub(super) fn warning(
        &mut self,
        id: &'static str,
        subject: impl Into<String>,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.push(Level::Warning, id, subject, message, Some(hint.into()));
    }

    pub(super) fn error(
        &mut self,
        id: impl Into<Cow<'static, str>>,
        subject: impl Into<String>,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.push(Level::Error, id, subject, message, Some(hint.into()));
    }

    /// Records a problem with its own text, severity and next step.
    pub(super) fn problem(&mut self, id: &'static str, subject: impl Into<String>, problem: &Problem) {
        let hint = problem.next_step.as_ref().map(|step| step.text.clone());
        self.problem_with_hint(id, subject, problem, hint);
    }

    /// Like [`Report::problem`], with a more specific hint, such as the command to run.
    pub(super) fn problem_with_hint(
        &mut self,
        id: &'static str,
        subject: impl Into<String>,
        problem: &Problem,
        hint: Option<String>,
    ) {
        let level = match problem.severity {
            Severity::Error => Level::Error,
            Severity::Warning | Severity::Other(_) => Level::Warning,
            Severity::Info => Level::Info,
        };
        self.push(level, id, subject, format!("{}. {}", problem.title, problem.detail), hint);
    }

    /// Returns a position for [`Report::is_clean_since`].
    pub(super) fn mark(&self) -> usize {
        self.findings.len()
    }

    /// Returns whether all findings after `mark` are `Ok` or `Info`.
    pub(super) fn is_clean_since(&self, mark: usize) -> bool {
        self.findings[mark..].iter().all(|finding| finding.level <= Level::Info)
    }

    pub(super) fn has_errors(&self) -> bool {
        self.findings.iter().any(|finding| finding.level == Level::Error)
    }

    pub(super) fn has_unknown(&self) -> bool {
        self.count(Level::Unknown) > 0
    }

    fn count(&self, level: Level) -> usize {
        self.findings.iter().filter(|finding| finding.level == level).count()
    }

    /// Formats one line per finding, followed by a summary.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for finding in &self.findings {
            let level = finding.level.label();
            let mut line = format!("{level:<8} {:<20} {}: {}", finding.id, finding.subject, finding.message);
            if let Some(hint) = &finding.hint {
                line.push_str(if line.ends_with('.') { " hint: " } else { "; hint: " });
                line.push_str(hint);
            }
            text.push_str(&one_line(&line));
            text.push('\n');
        }
        let counts = Level::ALL.map(|level| format!("{}: {}", level.label(), self.count(level)));
        text.push_str(&counts.join(", "));
        text.push('\n');
        text
    }

    /// Builds the JSON document described in docs/reference/doctor.md.
    pub(super) fn json(&self, mode: &str, key_prefix: &str) -> Value {
        let counts: serde_json::Map<String, Value> =
            Level::ALL.iter().map(|level| (level.label().to_owned(), self.count(*level).into())).collect();
        let worst = self.findings.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok);
        json!({
            "version": 1,
            "mode": mode,
            "keyPrefix": key_prefix,
            "checkedAt": self.checked_at,
            "level": worst,
            "counts": counts,
            "findings": self.findings,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_id_is_documented() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/doctor.md");
        let page = std::fs::read_to_string(page).unwrap();
        let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let rows: Vec<&str> = rows.filter(|id| *id != "invariant.*").collect();
        assert_eq!(rows, IDS);
    }

    #[test]
    fn formats_findings_and_summary() {
        let mut report = Report::default();
        report.ok("version", "a:1", "redis 7");
        let mark = report.mark();
        report.info("commands.ack", "a:1", "none");
        assert!(report.is_clean_since(mark));
        report.error("metadata.ttl", "k\ney", "has a TTL", "PERSIST it");
        assert!(!report.is_clean_since(mark) && report.has_errors());
        let text = report.text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "{text}");
        assert_eq!(lines[2], "error    metadata.ttl         k\\ney: has a TTL; hint: PERSIST it");
        assert_eq!(lines[3], "error: 1, warning: 0, unknown: 0, info: 1, ok: 1");
        let document = report.json("standalone", "p");
        assert_eq!(document["level"], "error");
        assert_eq!(document["counts"]["info"], 1);
        assert_eq!(document["findings"][2]["subject"], "k\ney");
    }
}
