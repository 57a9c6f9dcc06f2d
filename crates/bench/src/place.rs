//! What is measured: a Redis and coordinators of our own, on ports of 127.0.0.1, ended with the measurement.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Processes that end with this.
pub(crate) struct Deployment {
    directory: TempDir,
    children: Vec<Child>,
    pub(crate) redis_port: u16,
    /// Where heartbeats go.
    pub(crate) ports: Vec<u16>,
}

/// Who answers heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Server<'a> {
    /// So many coordinators on one Redis.
    Coordinators(&'a Path, usize),
    HttpOnly,
    PersistOnly,
    /// Its groups have so many members.
    Naive(u32),
}

impl Deployment {
    pub(crate) fn start(server: Server<'_>) -> Result<Self> {
        let mut deployment = Deployment {
            directory: TempDir::new()?,
            children: Vec::new(),
            redis_port: free_port()?,
            ports: Vec::new(),
        };
        let redis_port = deployment.redis_port.to_string();
        if server != Server::HttpOnly {
            let directory = deployment.directory.path().to_owned();
            let mut redis = Command::new("redis-server");
            redis.args(["--port", &redis_port, "--bind", "127.0.0.1", "--save", "", "--dir"]).arg(directory);
            deployment.spawn(redis, deployment.redis_port)?;
        }
        let current_exe = std::env::current_exe()?;
        match server {
            Server::Coordinators(rsc, count) => {
                for _ in 0..count {
                    deployment.start_coordinator(rsc)?;
                }
            }
            Server::HttpOnly => deployment.start_baseline(&current_exe, &["wire"])?,
            Server::PersistOnly => {
                deployment.start_baseline(
                    &current_exe.with_file_name("rsc-floor"),
                    &["--redis-port", &redis_port],
                )?;
            }
            Server::Naive(members) => {
                let members = members.to_string();
                deployment.start_baseline(
                    &current_exe,
                    &["naive", "--redis-port", &redis_port, "--members", &members],
                )?;
            }
        }
        Ok(deployment)
    }

    /// A server that the coordinator is compared with.
    fn start_baseline(&mut self, program: &Path, arguments: &[&str]) -> Result<()> {
        let port = free_port()?;
        let mut command = Command::new(program);
        command.args(arguments).args(["--port", &port.to_string()]);
        self.spawn(command, port)?;
        self.ports.push(port);
        Ok(())
    }

    /// One more coordinator.
    pub(crate) fn start_coordinator(&mut self, rsc: &Path) -> Result<()> {
        let port = free_port()?;
        let mut command = Command::new(rsc);
        command.args(["serve", "--listen", &format!("127.0.0.1:{port}"), "--config"]);
        command.arg(self.configuration()?);
        self.spawn(command, port)?;
        self.ports.push(port);
        Ok(())
    }

    /// Ends the coordinator that was started last.
    pub(crate) fn stop_coordinator(&mut self) -> Result<()> {
        self.ports.pop();
        let mut child = self.children.pop().context("nobody is left to be ended")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Everything on that people who care for their cluster turn on.
    fn configuration(&self) -> Result<PathBuf> {
        let path = self.directory.path().join("rsc.toml");
        let text = format!(
            r#"
[redis]
urls = ["redis://127.0.0.1:{}"]
[security]
token-secret = "0123456789abcdef0123456789abcdef"
users = [{{ username = "bench", password = "bench", roles = ["ADMIN"] }}]
authenticate-member-api = true
[security.rate-limit]
mutations-per-minute = 0
"#,
            self.redis_port
        );
        fs::write(&path, text)?;
        Ok(path)
    }

    fn spawn(&mut self, mut command: Command, port: u16) -> Result<()> {
        let name = command.get_program().to_owned();
        let log = fs::File::create(self.directory.path().join(format!("{port}.log")))?;
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        self.children.push(child.with_context(|| format!("{} does not start", name.display()))?);
        let started = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            if started.elapsed() > TIMEOUT {
                let log = fs::read_to_string(self.directory.path().join(format!("{port}.log")))?;
                bail!("{} does not listen on {port}: {log}", name.display());
            }
            sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Redis first, where there is one; then who answers.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    /// Scripts that Redis has run so far.
    pub(crate) fn scripts(&self) -> Result<u64> {
        let stats = self.info("commandstats")?;
        let calls = stats
            .lines()
            .filter(|line| line.starts_with("cmdstat_eval"))
            .filter_map(|line| line.split_once("calls=")?.1.split(',').next()?.parse::<u64>().ok());
        Ok(calls.sum())
    }

    /// A number of `INFO stats`.
    pub(crate) fn stat(&self, name: &str) -> Result<u64> {
        let stats = self.info("stats")?;
        let value = stats.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        Ok(value.with_context(|| format!("redis does not tell {name}"))?.trim().parse()?)
    }

    fn info(&self, section: &str) -> Result<String> {
        let mut redis = redis::Client::open(("127.0.0.1", self.redis_port))?.get_connection()?;
        Ok(redis::cmd("INFO").arg(section).query(&mut redis)?)
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            // Whoever has ended already is not there to be killed.
            let _killed = child.kill();
            let _code = child.wait();
        }
    }
}

fn free_port() -> Result<u16> {
    Ok(TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port())
}
