//! Tries the commands of a consumer on a temporary stream.
//!
//! A look-alike of Redis, or a proxy, can list a command and still reject its arguments or give another
//! result.

use redis::{Cmd, Value};
use rsc_store::{NodeRole, RedisNode, ServerError, StoreError};

use super::acl::find_probe_key;
use super::query::{ServerInfo, text};
use super::report::Report;
use crate::commands::maintenance::RedisContext;
use crate::config::RedisMode;

const ID: &str = "commands.consumers";
/// The messages of the temporary stream.
const MESSAGES: [&str; 2] = ["1-1", "1-2"];

/// `KEY` stands for the stream. The first command shows that it can expire, before it is created.
const SETUP: [&str; 5] = [
    "PEXPIRE KEY 10000",
    "XGROUP CREATE KEY g 0 MKSTREAM",
    "PEXPIRE KEY 10000",
    "XADD KEY NOMKSTREAM 1-1 field value",
    "XADD KEY NOMKSTREAM 1-2 field value",
];

/// Each command, and the messages that its reply must name.
const STEPS: [(&str, &[&str]); 7] = [
    ("XREADGROUP GROUP g a COUNT 2 STREAMS KEY >", &MESSAGES),
    ("XPENDING KEY g (1-1 + 10", &["1-2"]),
    ("XPENDING KEY g 1-1 1-1 1", &["1-1"]),
    ("XRANGE KEY (1-1 +", &["1-2"]),
    ("XCLAIM KEY g b 0 1-1 IDLE 0 RETRYCOUNT 2 JUSTID", &["1-1"]),
    ("XACK KEY g 1-2", &[]),
    ("XPENDING KEY g - + 10", &["1-1"]),
];

/// How a consumer waits for messages. Only on a cluster does it use one command per shard.
const WAIT_FOR_SHARD: &str = "XREAD COUNT 1 BLOCK 1 STREAMS KEY 0-0";
const WAIT_FOR_SHARDS: &str = "XREAD COUNT 1 BLOCK 1 STREAMS KEY OTHER 0-0 0-0";

/// Why a command did not work.
enum Failure {
    Rejected(ServerError),
    WrongResult,
}

struct Trial<'a> {
    redis: &'a RedisContext,
    node: &'a RedisNode,
    key: String,
    /// A key in another hash slot, which is never created.
    other_key: String,
}

/// Runs the trial on every master.
pub(super) async fn check(
    redis: &RedisContext,
    servers: &[ServerInfo],
    report: &mut Report,
) -> Result<(), StoreError> {
    for server in servers.iter().filter(|server| server.node.role == NodeRole::Master) {
        // The `acl` check reports a master without a key.
        let Some(probe_key) = find_probe_key(redis, &server.node).await? else { continue };
        let trial = Trial {
            redis,
            node: &server.node,
            // Two runs at once must not share a stream.
            key: format!("{probe_key}:{:08x}", rand::random::<u32>()),
            other_key: format!("{}:{{doctor:other}}:probe", redis.keys.prefix()),
        };
        let result = trial.run(report).await;
        // If this fails, the key expires.
        let _ = trial.send("DEL KEY").await;
        result?;
    }
    Ok(())
}

impl Trial<'_> {
    async fn run(&self, report: &mut Report) -> Result<(), StoreError> {
        let address = &self.node.address;
        for command in SETUP {
            let Some(failure) = self.attempt(command, None).await? else { continue };
            if failure.hides_support() {
                report_untried(address, command, &failure, report);
            } else {
                report_unsupported(address, &[failure.describe(command)], report);
            }
            return Ok(());
        }
        let mut problems = Vec::new();
        for (command, expected) in STEPS {
            match self.attempt(command, Some(expected)).await? {
                None => {}
                Some(failure) if failure.hides_support() => {
                    report_untried(address, command, &failure, report);
                    break;
                }
                Some(failure) => problems.push(failure.describe(command)),
            }
        }
        if !problems.is_empty() {
            report_unsupported(address, &problems, report);
        }
        self.check_waiting(report).await
    }

    async fn check_waiting(&self, report: &mut Report) -> Result<(), StoreError> {
        let address = &self.node.address;
        let is_cluster = self.redis.config.redis.mode == RedisMode::Cluster;
        let command = if is_cluster { WAIT_FOR_SHARD } else { WAIT_FOR_SHARDS };
        let problem = match self.attempt(command, Some(&MESSAGES[..1])).await {
            Ok(None) => return Ok(()),
            Ok(Some(failure)) if failure.hides_support() => {
                report_untried(address, command, &failure, report);
                return Ok(());
            }
            Ok(Some(failure)) => failure.describe(command),
            // Some proxies close the connection instead of rejecting a command.
            Err(error) => {
                self.send("PEXPIRE KEY 10000").await?;
                format!("`{command}` fails: {error}")
            }
        };
        report.warning(
            ID,
            address,
            format!("consumers must poll idle shards, which delays messages by up to 100 ms: {problem}"),
            "use the cluster mode if the server has one, or a server that allows blocking reads across slots",
        );
        Ok(())
    }

    /// Sends a command, and compares the messages in its reply with the `expected` ones.
    async fn attempt(&self, command: &str, expected: Option<&[&str]>) -> Result<Option<Failure>, StoreError> {
        match self.send(command).await {
            Ok(reply) => {
                let is_wrong = expected.is_some_and(|expected| messages_in(&reply) != expected);
                Ok(is_wrong.then_some(Failure::WrongResult))
            }
            Err(StoreError::Rejected(error)) => Ok(Some(Failure::Rejected(error))),
            Err(error) => Err(error),
        }
    }

    async fn send(&self, template: &str) -> Result<Value, StoreError> {
        let mut command = Cmd::new();
        for word in template.split(' ') {
            command.arg(match word {
                "KEY" => self.key.as_str(),
                "OTHER" => self.other_key.as_str(),
                word => word,
            });
        }
        self.redis.admin.send_to_node(self.node, &command).await
    }
}

impl Failure {
    /// Returns whether the cause is the user or the server's state, so that the command may be supported.
    fn hides_support(&self) -> bool {
        let Failure::Rejected(error) = self else { return false };
        error.is_permission_denied() || error.is_transient() || error.is_out_of_memory()
    }

    fn describe(&self, command: &str) -> String {
        match self {
            Failure::Rejected(error) => format!("`{command}` fails with {}", error.message),
            Failure::WrongResult => format!("`{command}` returns the wrong messages"),
        }
    }
}

fn report_unsupported(address: &str, problems: &[String], report: &mut Report) {
    let message = format!("consumers cannot read from this server: {}", problems.join("; "));
    report.error(ID, address, message, "use Redis 6.2 or later, or Valkey, with all stream commands");
}

fn report_untried(address: &str, command: &str, failure: &Failure, report: &mut Report) {
    let is_denied = matches!(failure, Failure::Rejected(error) if error.is_permission_denied());
    let advice = if is_denied { "; the user maintenance of users.acl may run it" } else { "" };
    report.unknown(ID, address, format!("could not be tried: {}{advice}", failure.describe(command)));
}

/// Returns those of [`MESSAGES`] that a reply names, in its order.
fn messages_in(reply: &Value) -> Vec<String> {
    match reply {
        Value::Array(items) => items.iter().flat_map(messages_in).collect(),
        Value::Map(pairs) => pairs.iter().flat_map(|(_, value)| messages_in(value)).collect(),
        value => text(value).filter(|text| MESSAGES.contains(&text.as_str())).into_iter().collect(),
    }
}
