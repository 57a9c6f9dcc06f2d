//! Starts Redis and the coordinators under test on loopback ports.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rsc_protocol::hash::affinity_score;
use rsc_testkit::{RedisServer, free_port};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The processes of one measurement, killed on drop.
pub(crate) struct Deployment {
    directory: TempDir,
    children: Vec<Child>,
    pub(crate) redis: RedisServer,
    is_persistent: bool,
    /// A TOML table that is added to `security.users`, or an empty string.
    extra_user: String,
    replica: Option<RedisServer>,
    /// The certificate of coordinators that use TLS. It is its own CA.
    pub(crate) certificate: Option<PathBuf>,
    /// The ports that serve heartbeats.
    pub(crate) ports: Vec<u16>,
}

/// The server under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Server<'a> {
    /// The coordinator binary and the number of instances. Each group prefers one instance.
    Coordinators(&'a Path, usize),
    /// Like `Coordinators`, but each group's members are spread over all instances.
    RoundRobin(&'a Path, usize),
    /// The coordinator binary for one instance, and the round trip to the replica of its Redis.
    Replicated(&'a Path, Duration),
}

impl Server<'_> {
    /// Returns which of `ports` the member with this `index` uses. Its group is named after `stream`.
    pub(crate) fn port_of(self, stream: &str, index: usize, ports: &[u16]) -> u16 {
        let port = match self {
            Server::RoundRobin(..) => ports.get(index % ports.len()),
            Server::Coordinators(..) | Server::Replicated(..) => {
                ports.iter().max_by_key(|port| affinity_score("127.0.0.1", **port, stream, stream))
            }
        };
        port.copied().unwrap_or_default()
    }
}

impl Deployment {
    fn new(extra_user: String) -> Result<Self> {
        Ok(Deployment {
            directory: TempDir::new()?,
            children: Vec::new(),
            redis: RedisServer::start(),
            is_persistent: false,
            extra_user,
            replica: None,
            certificate: None,
            ports: Vec::new(),
        })
    }

    /// Starts one coordinator with a second user, given as a TOML table.
    pub(crate) fn start_with_user(rsc: &Path, user: String) -> Result<Self> {
        let mut deployment = Deployment::new(user)?;
        deployment.start_coordinator(rsc)?;
        Ok(deployment)
    }

    /// Starts coordinators that serve HTTPS for the name `localhost`.
    pub(crate) fn start_with_tls(rsc: &Path, count: usize) -> Result<Self> {
        let mut deployment = Deployment::new(String::new())?;
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        let certificate = deployment.directory.path().join("server.crt");
        fs::write(&certificate, generated.cert.pem())?;
        fs::write(certificate.with_extension("key"), generated.signing_key.serialize_pem())?;
        deployment.certificate = Some(certificate);
        for _ in 0..count {
            deployment.start_coordinator(rsc)?;
        }
        Ok(deployment)
    }

    pub(crate) fn start(server: Server<'_>) -> Result<Self> {
        Self::start_on(Deployment::new(String::new())?, server)
    }

    /// Like [`Self::start`], but Redis writes an append-only file, as in production.
    pub(crate) fn start_persistent(server: Server<'_>) -> Result<Self> {
        let mut deployment = Deployment::new(String::new())?;
        deployment.redis = RedisServer::start_with(&["--appendonly", "yes"]);
        deployment.is_persistent = true;
        Self::start_on(deployment, server)
    }

    /// Starts one coordinator. Redis and its replica, which is `round_trip` away, sync each write to disk.
    pub(crate) fn start_durable(rsc: &Path, round_trip: Duration) -> Result<Self> {
        let mut deployment = Deployment::new(String::new())?;
        deployment.redis = RedisServer::start_durable();
        deployment.is_persistent = true;
        deployment.replica = Some(deployment.redis.start_durable_replica(round_trip));
        deployment.start_coordinator(rsc)?;
        Ok(deployment)
    }

    fn start_on(mut deployment: Self, server: Server<'_>) -> Result<Self> {
        let (rsc, count) = match server {
            Server::Coordinators(rsc, count) | Server::RoundRobin(rsc, count) => (rsc, count),
            Server::Replicated(rsc, round_trip) => {
                deployment.replica = Some(match round_trip {
                    Duration::ZERO => deployment.redis.start_replica(),
                    delay => deployment.redis.start_distant_replica(delay),
                });
                (rsc, 1)
            }
        };
        for _ in 0..count {
            deployment.start_coordinator(rsc)?;
        }
        Ok(deployment)
    }

    pub(crate) fn start_coordinator(&mut self, rsc: &Path) -> Result<()> {
        let port = free_port();
        let mut command = Command::new(rsc);
        command.args(["serve", "--listen", &format!("127.0.0.1:{port}"), "--config"]);
        command.arg(self.configuration()?);
        if let Some(certificate) = &self.certificate {
            command.env("RSC_SERVER__TLS__CERTIFICATE_FILE", certificate);
            command.env("RSC_SERVER__TLS__KEY_FILE", certificate.with_extension("key"));
        }
        self.spawn(command, port)?;
        self.ports.push(port);
        Ok(())
    }

    /// Writes a production-like configuration with authentication enabled.
    fn configuration(&self) -> Result<PathBuf> {
        let path = self.directory.path().join("rsc.toml");
        let durability = if self.is_persistent { "" } else { "allow-data-loss = true" };
        let text = format!(
            r#"
[redis]
{durability}
urls = ["redis://127.0.0.1:{}"]
[security]
token-secret = "0123456789abcdef0123456789abcdef"
users = [{{ username = "bench", password = "bench", roles = ["ADMIN"] }}, {}]
authenticate-member-api = true
[security.rate-limit]
mutations-per-minute = 0
"#,
            self.redis.port(),
            self.extra_user
        );
        fs::write(&path, text)?;
        Ok(path)
    }

    fn spawn(&mut self, mut command: Command, port: u16) -> Result<()> {
        let name = command.get_program().to_owned();
        let log = fs::File::create(self.directory.path().join(format!("{port}.log")))?;
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        self.children.push(child.with_context(|| format!("failed to start {}", name.display()))?);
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

    pub(crate) fn server_pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    /// Returns the number of script calls so far.
    pub(crate) fn scripts(&self) -> u64 {
        self.redis.call_count("eval") + self.redis.call_count("evalsha")
    }

    /// Returns a number from `INFO`.
    pub(crate) fn stat(&self, name: &str) -> Result<u64> {
        let stats = self.redis.info("default")?;
        Ok(stats.get(name).with_context(|| format!("INFO has no field {name}"))?.parse()?)
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            // The child may already have exited.
            let _killed = child.kill();
            let _code = child.wait();
        }
    }
}
