//! Runs the `rsc` subcommands that connect directly to Redis, such as `doctor` and `backup`.

use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::redis_server::RedisServer;

/// The Redis URLs and configuration for a maintenance command.
#[derive(Clone)]
pub(crate) struct Tool {
    urls: Vec<String>,
    environment: Vec<(String, String)>,
}

/// The result of a finished command.
#[derive(Clone, Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    /// Parses standard output as JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts exit code 0.
    pub(crate) fn expect_success(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }
}

impl Tool {
    /// Targets `redis`.
    pub(crate) fn on(redis: &RedisServer) -> Self {
        Tool::at(&redis.url())
    }

    /// Targets the server at `url`.
    pub(crate) fn at(url: &str) -> Self {
        Tool::at_all(&[url.to_owned()])
    }

    /// Targets a cluster or Sentinel deployment.
    pub(crate) fn at_all(urls: &[String]) -> Self {
        Tool { urls: urls.to_vec(), environment: Vec::new() }
    }

    /// Sets a configuration key, for example `("coordination", "member-lease-ttl", "3s")`.
    pub(crate) fn set(mut self, section: &str, key: &str, value: &str) -> Self {
        let name = format!("RSC_{section}__{key}").to_uppercase().replace('-', "_");
        self.environment.push((name, value.to_owned()));
        self
    }

    /// Runs `rsc` to completion.
    pub(crate) async fn run(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("RSC_")) {
            command.env_remove(name);
        }
        command.args(arguments).envs(self.environment.iter().cloned());
        command.args(self.urls.iter().flat_map(|url| ["--redis-url", url]));
        command.stdin(Stdio::null());
        let output: Output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        let (stdout, stderr) = (text(output.stdout), text(output.stderr));
        CommandOutput { code: output.status.code().unwrap(), stdout, stderr }
    }

    /// Runs `rsc doctor`.
    pub(crate) async fn doctor(&self) -> DoctorReport {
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
pub(crate) struct Finding {
    pub(crate) id: String,
    pub(crate) level: String,
    pub(crate) subject: String,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

/// The output of `rsc doctor`.
#[derive(Clone, Debug)]
pub(crate) struct DoctorReport {
    pub(crate) findings: Vec<Finding>,
    pub(crate) document: Value,
}

impl DoctorReport {
    /// Returns the level of the finding `id`, which must occur at most once.
    pub(crate) fn level(&self, id: &str) -> Option<&str> {
        let found: Vec<&Finding> = self.findings.iter().filter(|finding| finding.id == id).collect();
        assert!(found.len() < 2, "{id}: {found:#?}");
        found.first().map(|finding| finding.level.as_str())
    }

    /// Returns the only finding with this id and level whose subject or message contains `part`.
    ///
    /// Also asserts that it has a hint if and only if it is a warning or an error.
    pub(crate) fn expect(&self, id: &str, level: &str, part: &str) -> &Finding {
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
    pub(crate) fn problems(&self) -> Vec<&str> {
        let is_problem = |finding: &&Finding| ["warning", "error"].contains(&finding.level.as_str());
        self.findings.iter().filter(is_problem).map(|finding| finding.id.as_str()).collect()
    }
}
