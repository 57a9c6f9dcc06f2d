//! Runs the `rsc` subcommands that connect directly to Redis, such as `doctor` and `backup`.

use serde_json::Value;

use crate::redis::server::RedisServer;
use crate::rsc::command::{CommandOutput, config_variable, isolated, rsc_path, run};

/// The Redis URLs and configuration for a maintenance command.
#[derive(Clone)]
pub struct Tool {
    urls: Vec<String>,
    environment: Vec<(String, String)>,
}

impl Tool {
    /// Targets `redis`.
    pub fn on(redis: &RedisServer) -> Self {
        Tool::at(&redis.url())
    }

    /// Targets the server at `url`.
    pub fn at(url: &str) -> Self {
        Tool::at_all(&[url.to_owned()])
    }

    /// Targets a cluster or Sentinel deployment.
    pub fn at_all(urls: &[String]) -> Self {
        Tool { urls: urls.to_vec(), environment: Vec::new() }
    }

    /// Sets a configuration key, for example `("coordination", "member-lease-ttl", "3s")`.
    pub fn set(mut self, section: &str, key: &str, value: &str) -> Self {
        self.environment.push((config_variable(section, key), value.to_owned()));
        self
    }

    /// Runs `rsc` to completion.
    pub async fn run(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = isolated(&rsc_path());
        command.args(arguments).envs(self.environment.iter().cloned());
        command.args(self.urls.iter().flat_map(|url| ["--redis-url", url]));
        run(command, "").await
    }

    /// Runs `rsc doctor`.
    pub async fn doctor(&self) -> DoctorReport {
        let run = self.run(&["doctor", "--output", "json"]).await;
        let document = run.json();
        let finding = |finding: &Value| {
            let text = |name: &str| finding[name].as_str().map(str::to_owned);
            Finding {
                id: text("id").unwrap(),
                level: text("level").unwrap(),
                subject: text("subject").unwrap(),
                message: text("message").unwrap(),
                hint: text("remedy"),
            }
        };
        let findings: Vec<Finding> = document["findings"].as_array().unwrap().iter().map(finding).collect();
        let has_errors = findings.iter().any(|finding| finding.level == "error");
        assert_eq!(run.code, i32::from(has_errors), "{run:?}");
        DoctorReport { findings, document }
    }
}

/// One finding of `rsc doctor`.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The id of the check.
    pub id: String,
    /// The severity, such as `ok`, `warning` or `error`.
    pub level: String,
    /// The checked server, group or key.
    pub subject: String,
    /// The description of the result.
    pub message: String,
    /// Advice for fixing a problem.
    pub hint: Option<String>,
}

/// The output of `rsc doctor`.
#[derive(Clone, Debug)]
pub struct DoctorReport {
    /// The findings, in output order.
    pub findings: Vec<Finding>,
    /// The complete JSON output.
    pub document: Value,
}

impl DoctorReport {
    /// Returns the level of the finding `id`, which must occur at most once.
    pub fn level(&self, id: &str) -> Option<&str> {
        let found: Vec<&Finding> = self.findings.iter().filter(|finding| finding.id == id).collect();
        assert!(found.len() < 2, "{id}: {found:#?}");
        found.first().map(|finding| finding.level.as_str())
    }

    /// Returns the only finding with this id and level whose subject or message contains `part`.
    ///
    /// Also asserts that it has a hint if and only if it is a warning or an error.
    pub fn expect(&self, id: &str, level: &str, part: &str) -> &Finding {
        let matches = |finding: &&Finding| {
            finding.id == id
                && finding.level == level
                && (finding.message.contains(part) || finding.subject.contains(part))
        };
        let found: Vec<&Finding> = self.findings.iter().filter(matches).collect();
        let [finding] = found[..] else {
            panic!("{} findings {id} ({level}) about {part:?} among {:#?}", found.len(), self.findings)
        };
        let is_problem = ["warning", "error"].contains(&level);
        assert_eq!(finding.hint.is_some(), is_problem, "{finding:?}");
        finding
    }

    /// Returns the ids of all warnings and errors, in order.
    pub fn problems(&self) -> Vec<&str> {
        let is_problem = |finding: &&Finding| ["warning", "error"].contains(&finding.level.as_str());
        self.findings.iter().filter(is_problem).map(|finding| finding.id.as_str()).collect()
    }
}
