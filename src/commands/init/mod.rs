//! `rsc init`: writes the files of a secured deployment, and adds applications to it (ADR 0016).

mod acl;
mod applications;
mod certificates;
mod compose;
mod directory;
mod env_file;
mod files;
mod inputs;
mod redis_users;
mod rights;
mod sentinel;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use rsc_process::stdio;
use rsc_protocol::keys::DEFAULT_KEY_PREFIX;
use rsc_redis::{Setting, split_urls};

use applications::ExistingDeployment;
use directory::{Directory, FileChange};
use inputs::{Addresses, Application};
use rights::Rights;

/// Set up a secured deployment, or add an application to one.
///
/// In a new directory, writes the configuration, certificates and accounts, and connects to nothing.
/// If all URLs name one host, it also writes a Compose file that runs Redis and the coordinators.
/// Given three or more sentinels, it configures each, and a Redis server beside the first three.
///
/// In a directory that has rsc.toml, adds an application with its own users, and writes NAME.env.
/// It also updates the running Redis servers, as the user admin with redis-admin.password, or with
/// RSC_REDIS__USERNAME and RSC_REDIS__PASSWORD. If it cannot, it prints the commands to run, and
/// exits with 1.
#[derive(Args, Clone, Debug)]
pub(crate) struct InitArguments {
    /// The deployment's directory, such as /etc/rsc; if missing, it is created so that only you can
    /// open it
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Stream that the application may use, or a pattern such as shop-*; may be repeated
    #[arg(long = "stream", value_name = "STREAM", required_unless_present = "remove")]
    streams: Vec<String>,
    /// Name of the application; required to share a stream with another one [default: from the
    /// first stream]
    #[arg(long, value_name = "NAME")]
    app: Option<String>,
    /// Let the application only publish [default: publish, and consume as any group]
    #[arg(long, conflicts_with_all = ["consume_as", "remove"])]
    publish_only: bool,
    /// Let the application only consume, as the group with this name; in Redis, it can still
    /// acknowledge another group's messages
    #[arg(long, value_name = "NAME", conflicts_with = "remove")]
    consume_as: Option<String>,
    /// Remove the application that --app names; its streams are kept
    #[arg(long, requires = "app")]
    #[arg(conflicts_with_all = ["streams", "coordinators", "redis_urls", "redis_mode", "sentinel_master"])]
    remove: bool,
    /// URL at which clients reach a coordinator, such as https://rsc-a:8443; repeat the flag or
    /// separate with commas for several instances
    #[arg(long = "coordinator", value_name = "URL", value_delimiter = ',')]
    coordinators: Vec<String>,
    /// URL at which coordinators and clients reach Redis, such as rediss://redis:6380/1 for database 1,
    /// or redis:// without TLS; list every cluster node or sentinel in the same way [default: RSC_REDIS_URL]
    #[arg(long = "redis-url", value_name = "URL", value_delimiter = ',')]
    redis_urls: Vec<String>,
    /// Kind of Redis deployment: standalone, cluster or sentinel [default: standalone]
    #[arg(long, value_name = "MODE")]
    redis_mode: Option<String>,
    /// Name under which the sentinels know the master
    #[arg(long, value_name = "NAME")]
    sentinel_master: Option<String>,
}

/// Writes the files and prints what has changed.
///
/// # Errors
/// Fails, and changes nothing, if an argument is invalid, a name is taken, or a file cannot be
/// written. If a Redis server cannot be updated, the files keep the change, and the exit code is 1.
pub(crate) fn run(arguments: &InitArguments) -> anyhow::Result<ExitCode> {
    let directory = inputs::directory(arguments)?;
    let config = Path::new(&directory).join(files::CONFIG_FILE);
    let exists = config.try_exists().with_context(|| format!("failed to read {}", config.display()))?;
    let existing = || ExistingDeployment::load(Directory::open(Path::new(&directory))?);
    let print = |lines: &[String]| stdio::print(&(lines.join("\n") + "\n"));
    let report = match &arguments.app {
        Some(name) if arguments.remove => existing()?.remove(name)?,
        _ if exists => existing()?.add(arguments)?,
        _ => {
            print(&create(&directory, &arguments.clone().with_redis_variables())?)?;
            return Ok(ExitCode::SUCCESS);
        }
    };
    print(&report.lines)?;
    Ok(if report.has_updated_redis { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl InitArguments {
    /// Takes the location of Redis from the clients' variables, unless `--redis-url` is given.
    fn with_redis_variables(mut self) -> Self {
        let variable =
            |setting: Setting| std::env::var(setting.variable()?).ok().filter(|value| !value.is_empty());
        if self.redis_urls.is_empty()
            && let Some(urls) = variable(Setting::Urls)
        {
            self.redis_urls = split_urls(&urls);
            self.redis_mode = self.redis_mode.or_else(|| variable(Setting::Mode));
            self.sentinel_master = self.sentinel_master.or_else(|| variable(Setting::SentinelMaster));
        }
        self
    }
}

/// Writes a new deployment, and returns a report.
fn create(directory: &str, arguments: &InitArguments) -> anyhow::Result<Vec<String>> {
    let application = Application::parse(arguments, DEFAULT_KEY_PREFIX)?;
    let addresses = Addresses::parse(arguments)?;
    let files = files::generate(directory, &addresses, &application)?;
    Directory::create(Path::new(directory))?.apply(&files)?;

    let Application { name, rights, .. } = &application;
    let mut lines = vec![format!("wrote to {directory}, for the application {name}, which may {rights}:")];
    lines.extend(describe(&files));
    if !addresses.has_redis_tls() {
        let exposure = "anyone on its network can read the messages and Redis passwords";
        lines.push(format!("\nnote: the connection to Redis is not encrypted; {exposure}"));
    }
    if addresses.sentinel_master.is_some() {
        lines.extend(sentinel::notes(&addresses).iter().map(|note| format!("\nnote: {note}")));
    } else if !compose::is_possible(&addresses) {
        lines.push(format!("\nnote: there is no {}, which needs {}", compose::FILE, compose::REQUIREMENTS));
    }
    let directory = &rsc_protocol::shell_quote(directory);
    lines.extend(start_instructions(directory, &addresses));
    lines.extend(create_instructions(directory, &application));
    Ok(lines)
}

fn start_instructions(directory: &str, addresses: &Addresses) -> Vec<String> {
    let mut lines = vec!["\nnext, start the servers:".to_owned()];
    let start_redis = if compose::is_possible(addresses) {
        lines.push(format!("  docker compose -f {directory}/{} up --detach --wait", compose::FILE));
        lines.push("or, without containers:".to_owned());
        let folder = format!("{directory}/{}", compose::REDIS_FOLDER);
        format!("redis-server {folder}/redis.conf --dir {folder}")
    } else if addresses.sentinel_master.is_some() {
        sentinel::start_commands(directory, addresses).join("\n  ")
    } else {
        format!("redis-server {directory}/redis.conf --dir DATA_DIRECTORY")
    };
    // Without the placeholder, a pasted command would give the users to whatever listens on port 6379.
    let add_users = format!("redis-cli <CONNECTION_OPTIONS> < {directory}/redis-users.txt");
    lines.push(format!("  {start_redis}\n    or, as the administrator of an existing Redis: {add_users}"));
    let serve = format!("  rsc serve --config {directory}/rsc.toml");
    if compose::is_possible(addresses) {
        let coordinators = addresses.coordinators.iter();
        let listen = coordinators.map(|url| rsc_protocol::shell_quote(&url.listen_address()));
        lines.extend(listen.map(|address| format!("{serve} --listen {address}")));
    } else {
        lines.push(serve);
    }
    lines
}

/// Nothing runs these commands at a start, because they would replace a lost stream with an empty one.
fn create_instructions(directory: &str, application: &Application) -> Vec<String> {
    // A shell refuses the placeholders, so a pasted command cannot create a group without consumers.
    let group = match &application.rights {
        Rights::ConsumeAs(group) => group.as_str(),
        Rights::Full | Rights::PublishOnly => "<GROUP>",
    };
    let mut lines = vec![
        "\nthen create each stream, once:".to_owned(),
        format!("  set -a; . {directory}/operator.env; set +a"),
    ];
    for stream in &application.streams {
        lines.push(format!("  rsc create {} {group}", stream.replace('*', "<NAME>")));
    }
    lines
}

/// Lists the changes, without the files inside the folders.
fn describe(changes: &[FileChange]) -> Vec<String> {
    let listed = changes.iter().filter(|change| !change.name.contains('/'));
    listed.map(|change| format!("  {:<23} {}", change.name, change.purpose)).collect()
}
