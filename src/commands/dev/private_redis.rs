//! A temporary, loopback-only Redis or Valkey server that exits with this process.

use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use tempfile::TempDir;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{Instant, sleep, timeout};

/// The supported servers, in order of preference.
const PROGRAMS: [&str; 2] = ["redis-server", "valkey-server"];
const START_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Another process may take the chosen port before the server binds it.
const MAX_START_ATTEMPTS: usize = 3;
const LOG_FILE: &str = "redis.log";
/// The message that every supported server logs once it has bound its port.
const READY_MESSAGE: &str = "Ready to accept connections";

/// Runs `$0 $@` until standard input closes.
///
/// The pipe closes however this process exits, including `kill -9`, so the server is never
/// orphaned. The script gets its own process group so that Ctrl-C does not stop Redis before the
/// coordinator.
const WRAPPER_SCRIPT: &str = r#"
exec 3<&0
"$0" "$@" 3<&- &
server=$!
(read -r _ <&3; kill "$server") 2>/dev/null &
exec 3<&-
wait "$server"
"#;

/// The server's `maxmemory`.
#[derive(Clone, Copy)]
pub(crate) enum MemoryLimit {
    /// For tests, which must not reach it. Without a limit, every creation would get a warning.
    Large,
    /// For a long run, because default retention trims early only under a limit.
    Small,
}

/// A running private server.
#[derive(Debug)]
pub(crate) struct PrivateRedis {
    wrapper: Child,
    /// Stored separately because `Child::wait` closes the child's standard input.
    pipe: Option<ChildStdin>,
    port: u16,
    directory: TempDir,
}

/// Searches `PATH` for one of the [`PROGRAMS`].
pub(crate) fn find() -> anyhow::Result<PathBuf> {
    let install = if cfg!(target_os = "macos") { "brew install redis" } else { "apt install redis-server" };
    find_in(&std::env::var_os("PATH").unwrap_or_default()).with_context(|| {
        format!(
            "there is no redis-server or valkey-server on the PATH\nhint: install one, such as with {install}"
        )
    })
}

fn find_in(path: &OsStr) -> Option<PathBuf> {
    // A relative entry would run a program from whichever directory the user is in.
    let directories: Vec<PathBuf> =
        std::env::split_paths(path).filter(|directory| directory.is_absolute()).collect();
    PROGRAMS
        .iter()
        .flat_map(|name| directories.iter().map(move |directory| directory.join(name)))
        .find(|program| is_executable(program))
}

fn is_executable(program: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    program.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

impl PrivateRedis {
    /// Like [`Self::start`], on any port.
    pub(crate) async fn start_on_free_port(program: &Path, limit: MemoryLimit) -> anyhow::Result<Self> {
        let mut attempts = 1;
        loop {
            let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
            match Self::start(program, port, limit).await {
                Err(_) if attempts < MAX_START_ATTEMPTS => attempts += 1,
                result => return result,
            }
        }
    }

    /// Starts `program` and waits until it listens on `port`.
    ///
    /// # Errors
    /// Fails, with the server's last log line, if it exits or is not ready in time.
    pub(crate) async fn start(program: &Path, port: u16, limit: MemoryLimit) -> anyhow::Result<Self> {
        let directory = TempDir::with_prefix("rsc-dev-")?;
        let log = std::fs::File::create(directory.path().join(LOG_FILE))?;
        let max_memory = match limit {
            MemoryLimit::Large => "64gb",
            MemoryLimit::Small => "256mb",
        };
        let mut wrapper = Command::new("/bin/sh")
            .args(["-c", WRAPPER_SCRIPT])
            .arg(program)
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
            .args(["--save", "", "--appendonly", "no", "--daemonize", "no"])
            .args(["--maxmemory", max_memory])
            .current_dir(directory.path())
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .context("failed to spawn /bin/sh")?;
        let pipe = wrapper.stdin.take();
        let mut server = PrivateRedis { wrapper, pipe, port, directory };
        if server.wait_until_ready().await {
            return Ok(server);
        }
        let last = server.log().lines().last().unwrap_or("no log output").to_owned();
        server.stop().await;
        bail!("{} failed to start: {last}", program.display())
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join(LOG_FILE)).unwrap_or_default()
    }

    /// Returns `false` if the server exits or the time runs out first.
    ///
    /// This reads the log, because a reply to `PING` could come from another server that took the port.
    async fn wait_until_ready(&mut self) -> bool {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            if matches!(self.wrapper.try_wait(), Ok(Some(_exit_status))) {
                return false;
            }
            if self.log().contains(READY_MESSAGE) {
                return true;
            }
            sleep(Duration::from_millis(20)).await;
        }
        false
    }

    pub(crate) fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }

    /// Waits for the server to exit and describes its exit status.
    pub(crate) async fn wait_for_exit(&mut self) -> String {
        match self.wrapper.wait().await {
            Ok(status) => describe(status),
            Err(error) => error.to_string(),
        }
    }

    /// Stops the server and removes its directory.
    pub(crate) async fn stop(mut self) {
        drop(self.pipe.take());
        // A timeout is harmless: the closed pipe has already triggered the shutdown.
        let _ = timeout(STOP_TIMEOUT, self.wrapper.wait()).await;
    }
}

/// The shell reports a signal as 128 + its number.
fn describe(status: ExitStatus) -> String {
    match status.code() {
        Some(code) if code > 128 => format!("signal {}", code - 128),
        Some(code) => format!("exit code {code}"),
        None => status.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn does_not_mistake_another_server_for_its_own() {
        let program = find().unwrap();
        let other = PrivateRedis::start_on_free_port(&program, MemoryLimit::Large).await.unwrap();
        assert!(PrivateRedis::start(&program, other.port, MemoryLimit::Large).await.is_err());
        other.stop().await;
    }

    #[test]
    fn finds_only_executables_in_absolute_directories() {
        use std::os::unix::fs::PermissionsExt;
        let empty = tempfile::tempdir().unwrap();
        let full = tempfile::tempdir().unwrap();
        let program = full.path().join("valkey-server");
        std::fs::write(&program, "").unwrap();
        let path = std::env::join_paths([Path::new(""), empty.path(), full.path()]).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(find_in(&path), None);
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(find_in(&path), Some(program));

        assert_eq!(find_in(OsStr::new("")), None);
    }
}
