//! Adds or removes an application's Redis user, in the generated files and on the running servers.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use rsc_process::args::UsageError;
use rsc_protocol::keys::Keys;
use rsc_store::{NodeRole, RedisAdmin, RedisNode, StoreError};

use super::acl::{self, Permissions};
use crate::config::{Config, RedisMode};
use crate::server::bootstrap;

/// Starts a user's line in `redis.conf` and in the reply to `ACL LIST`.
pub(super) const CONFIG_KEYWORD: &str = "user";
/// Starts a user's line in `redis-users.txt`.
pub(super) const COMMAND_KEYWORD: &str = "ACL SETUSER";
/// Saving the users waits for the disk.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);

/// A change of an application's Redis user.
pub(super) enum UserChange {
    Add(NewUser),
    /// The coordinators keep their access, because the streams still exist.
    Remove {
        user: String,
    },
}

pub(super) struct NewUser {
    pub(super) name: String,
    pub(super) rules: String,
    pub(super) streams: Vec<String>,
    /// The coordinators' Redis user, which is extended to `streams`.
    pub(super) coordinator: String,
    pub(super) coordinator_permissions: Permissions,
}

/// The ACL rules that a new application adds to one server or file.
struct AddedRules {
    coordinator: String,
    application: String,
}

/// The result of a change, with the steps that are left to the operator.
pub(super) struct Report {
    pub(super) lines: Vec<String>,
    /// Whether the change is in effect on every running server.
    pub(super) has_updated_redis: bool,
}

impl NewUser {
    /// Returns the rules to add where the coordinators have `coordinator_rules`.
    fn rules_for(&self, coordinator_rules: &str) -> AddedRules {
        let missing = self.coordinator_permissions.missing_rules(&self.streams, coordinator_rules).join(" ");
        // Redis 6.2 has no selectors, so its operator has removed the parentheses.
        if !coordinator_rules.is_empty() && !coordinator_rules.contains('(') {
            let flatten = |rules: &str| rules.replace(['(', ')'], "");
            return AddedRules { coordinator: flatten(&missing), application: flatten(&self.rules) };
        }
        AddedRules { coordinator: missing, application: self.rules.clone() }
    }
}

/// Returns the rules in `line`, if it defines `user`.
fn rules_in<'l>(line: &'l str, keyword: &str, user: &str) -> Option<&'l str> {
    line.trim().strip_prefix(&format!("{keyword} {user} "))
}

fn find_rules<'t>(text: &'t str, keyword: &str, user: &str) -> Option<&'t str> {
    text.lines().find_map(|line| rules_in(line, keyword, user))
}

impl UserChange {
    /// Rejects a new user that is among the `users` of `place`. Its owner would gain the new streams.
    pub(super) fn check(&self, users: &str, keyword: &str, place: &str) -> Result<(), UsageError> {
        match self {
            UserChange::Add(user) if find_rules(users, keyword, &user.name).is_some() => {
                let problem = format!("the Redis user {} already exists in {place}", user.name);
                Err(UsageError::new(format!("{problem}; choose another name with --app")))
            }
            _ => Ok(()),
        }
    }

    /// Applies the change to a file. One that does not define the coordinators' user gains no user.
    pub(super) fn edit(&self, text: &str, keyword: &str) -> String {
        let edit_line = |line: &str| match self {
            UserChange::Add(user) => {
                let Some(current) = rules_in(line, keyword, &user.coordinator) else {
                    return line.to_owned();
                };
                let added = user.rules_for(current);
                let extended = format!("{} {}", line.trim_end(), added.coordinator);
                format!("{}\n{keyword} {} {}\n", extended.trim_end(), user.name, added.application)
            }
            UserChange::Remove { user } if rules_in(line, keyword, user).is_some() => String::new(),
            UserChange::Remove { .. } => line.to_owned(),
        };
        text.split_inclusive('\n').map(edit_line).collect()
    }

    /// Returns the commands that apply the change to a server that lists these `users`.
    fn commands(&self, users: &str) -> Vec<String> {
        let user = match self {
            UserChange::Add(user) => user,
            UserChange::Remove { user } => return vec![format!("ACL DELUSER {user}")],
        };
        let current = find_rules(users, CONFIG_KEYWORD, &user.coordinator).unwrap_or_default();
        let added = user.rules_for(current);
        let mut commands = Vec::new();
        if !added.coordinator.is_empty() {
            commands.push(format!("{COMMAND_KEYWORD} {} {}", user.coordinator, added.coordinator));
        }
        commands.push(format!("{COMMAND_KEYWORD} {} {}", user.name, added.application));
        commands
    }
}

/// The running masters and replicas, with the users that each one has.
pub(super) struct Servers {
    admin: RedisAdmin,
    users: Vec<(RedisNode, Result<String, StoreError>)>,
}

impl Servers {
    /// Finds the servers of `config`, and logs in with `admin_password`, or else as its user.
    pub(super) async fn connect(config: &Config, admin_password: Option<String>) -> anyhow::Result<Self> {
        let mut settings = bootstrap::redis_settings(config, Keys::default(), "init");
        settings.command_timeout = COMMAND_TIMEOUT;
        if let Some(password) = admin_password {
            settings.connection.username = Some("admin".to_owned());
            settings.connection.password = Some(password);
            settings.connection.password_file = None;
        }
        let admin = RedisAdmin::new(&settings)?;
        let mut nodes = admin.nodes().await?;
        if config.redis.mode == RedisMode::Standalone {
            let master = nodes.first().context("no server is configured")?;
            let replicas = admin.connected_replicas(&master.address).await;
            let node = |address| RedisNode { address, role: NodeRole::Replica };
            nodes.extend(replicas.iter().map(ToString::to_string).map(node));
        }
        let mut users = Vec::new();
        for node in nodes {
            let reply = admin.send_to_node(&node, &command("ACL LIST")).await;
            users.push((node, reply.and_then(join_lines)));
        }
        Ok(Servers { admin, users })
    }

    pub(super) fn check(&self, change: &UserChange) -> Result<(), UsageError> {
        self.users.iter().try_for_each(|(node, users)| {
            change.check(users.as_deref().unwrap_or_default(), CONFIG_KEYWORD, &node.address)
        })
    }

    /// Rejects a new user who would reach an existing stream that it does not name.
    ///
    /// Such a stream may belong to no application, so `rsc.toml` does not show it.
    pub(super) async fn check_no_leak(&self, change: &UserChange, keys: &Keys) -> anyhow::Result<()> {
        let UserChange::Add(user) = change else { return Ok(()) };
        // No server will get the user, and the report says so.
        if self.users.iter().all(|(_, users)| users.is_err()) {
            return Ok(());
        }
        let key = keys.streams();
        let reply = self.admin.send_by_key(&key, redis::cmd("HGETALL").arg(&key)).await;
        let reply = reply.context("failed to list the existing streams; nothing was changed")?;
        let settings: BTreeMap<String, redis::Value> = redis::from_redis_value(reply)?;
        let existing: Vec<String> = settings.into_keys().collect();
        let Some((outer, inner)) = acl::find_leak(&user.streams, &existing) else { return Ok(()) };
        Err(UsageError::new(format!(
            "the existing stream {inner} shares Redis keys with {outer}, so the application would reach \
             its messages; choose another name, or give the application both streams"
        ))
        .into())
    }

    /// Applies the change to every server.
    pub(super) async fn apply(&self, change: &UserChange) -> Report {
        let mut lines = Vec::new();
        let mut is_complete = true;
        let mut has_found_user = false;
        for (node, users) in &self.users {
            let address = &node.address;
            if let (UserChange::Remove { user }, Ok(users)) = (change, users)
                && find_rules(users, CONFIG_KEYWORD, user).is_none()
            {
                lines
                    .push(format!("Redis at {address} has no user {user}; check ACL USERS for another name"));
                continue;
            }
            has_found_user = true;
            let result = match users {
                Ok(users) => self.run(node, &change.commands(users)).await,
                Err(error) => Err(error.clone()),
            };
            if let Err(error) = result {
                lines.push(format!("Redis at {address} was NOT updated: {error}"));
                is_complete = false;
            } else if let Err(error) = self.save(node).await {
                lines.push(format!("updated Redis at {address}, but only until it restarts: {error}"));
                lines.push("  copy the changed user lines into its own configuration file".to_owned());
            } else {
                lines.push(format!("updated and saved the users of Redis at {address}"));
            }
        }
        if !is_complete {
            lines.extend(instructions(change, "each server that was not updated"));
        }
        // If no server has the user, the application may still log in under another name.
        Report { lines, has_updated_redis: is_complete && has_found_user }
    }

    async fn run(&self, node: &RedisNode, commands: &[String]) -> Result<(), StoreError> {
        for line in commands {
            self.admin.send_to_node(node, &command(line)).await?;
        }
        Ok(())
    }

    async fn save(&self, node: &RedisNode) -> Result<(), StoreError> {
        // `CONFIG REWRITE` succeeds without saving any user if the server has an ACL file.
        let setting = self.admin.send_to_node(node, &command("CONFIG GET aclfile")).await;
        let has_no_acl_file = setting.and_then(join_lines).is_ok_and(|reply| reply.trim() == "aclfile");
        let save = if has_no_acl_file { "CONFIG REWRITE" } else { "ACL SAVE" };
        self.admin.send_to_node(node, &command(save)).await.map(drop)
    }
}

/// Tells the operator how to apply the change to `servers` by hand.
pub(super) fn instructions(change: &UserChange, servers: &str) -> Vec<String> {
    let mut lines = vec![format!("\nleft to do: as the administrator of {servers}, run")];
    lines.extend(change.commands("").iter().map(|command| format!("  {command}")));
    lines.push("and then CONFIG REWRITE, or ACL SAVE if the server has an ACL file".to_owned());
    lines
}

/// Redis joins the words of a selector again.
fn command(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    for word in line.split(' ') {
        command.arg(word);
    }
    command
}

fn join_lines(reply: redis::Value) -> Result<String, StoreError> {
    let lines: Vec<String> = redis::from_redis_value(reply)
        .map_err(|_| StoreError::Unexpected("expected a list of strings".to_owned()))?;
    Ok(lines.join("\n"))
}
