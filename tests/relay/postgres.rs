//! Throwaway PostgreSQL and PgBouncer servers on loopback ports.

use std::fs::{self, File};
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rsc_testkit::{ChildGuard, free_port, wait_until};
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls};

/// The ID of a user and a group without privileges, because neither server runs as root.
const UNPRIVILEGED: u32 = 65_534;

/// A server whose user and database `postgres` need no password. It is stopped on drop.
pub(crate) struct Postgres {
    pub(crate) port: u16,
    server: Option<ChildGuard>,
    directory: TempDir,
}

impl Postgres {
    pub(crate) async fn start() -> Self {
        // The path of a socket must be short, which TMPDIR may not be.
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        if geteuid().is_root() {
            chown(directory.path(), Some(UNPRIVILEGED), Some(UNPRIVILEGED)).unwrap();
        }
        let mut postgres = Postgres { port: free_port(), server: None, directory };
        postgres.run("initdb -D data -U postgres -A trust -E UTF8 --no-locale --no-sync");
        postgres.start_again(&[]).await;
        postgres
    }

    /// Starts the stopped server with these `NAME=VALUE` settings.
    pub(crate) async fn start_again(&mut self, settings: &[&str]) {
        let mut command = self.command("postgres");
        command.args(["-D", "data", "-h", "127.0.0.1", "-p", &self.port.to_string(), "-k"]);
        command.arg(self.directory.path());
        for setting in ["fsync=off", "autovacuum=off", "shared_buffers=32MB"].iter().chain(settings) {
            command.args(["-c", setting]);
        }
        command.stderr(File::create(self.path("log")).unwrap());
        self.server = Some(ChildGuard::new(command.spawn().unwrap()));
        wait_until("PostgreSQL starts", async || self.try_connect().await.is_ok()).await;
    }

    /// Closes all connections, and stops.
    pub(crate) fn stop(&mut self) {
        if let Some(mut server) = self.server.take() {
            server.signal(Signal::INT);
            server.output();
        }
    }

    pub(crate) async fn restart(&mut self, settings: &[&str]) {
        self.stop();
        self.start_again(settings).await;
    }

    pub(crate) fn url(&self) -> String {
        url_at(self.port)
    }

    /// Returns the path of a file in the server's directory. The server's own files are in `data`.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs a command in the server's directory, as the server's user.
    pub(crate) fn run(&self, line: &str) {
        let (program, arguments) = line.split_once(' ').unwrap();
        let output = self.command(program).args(arguments.split_whitespace()).output();
        let output = output.unwrap_or_else(|error| panic!("{program}: {error}; run scripts/install-tools"));
        assert!(output.status.success(), "{line}: {output:?}");
    }

    fn command(&self, program: &str) -> Command {
        // Debian keeps the servers' programs off a user's PATH.
        let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
        let directories = versions.map(|version| version.unwrap().path().join("bin"));
        let candidates =
            directories.chain([Path::new("/usr/sbin").to_owned()]).map(|path| path.join(program));
        let path = candidates.filter(|path| path.exists()).max().unwrap_or_else(|| program.into());
        let mut command = Command::new(path);
        command.current_dir(self.directory.path());
        if geteuid().is_root() {
            command.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
        }
        command
    }

    async fn try_connect(&self) -> Result<Client, tokio_postgres::Error> {
        let address = format!("host={} port={} user=postgres", self.directory.path().display(), self.port);
        let (client, connection) = tokio_postgres::connect(&address, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    pub(crate) async fn connect(&self) -> Client {
        self.try_connect().await.unwrap()
    }

    pub(crate) async fn execute(&self, statements: &str) {
        self.connect().await.batch_execute(statements).await.unwrap();
    }

    /// Returns the single `bigint` of a query.
    pub(crate) async fn number(&self, query: &str) -> i64 {
        self.connect().await.query_one(query, &[]).await.unwrap().get(0)
    }

    /// Starts a PgBouncer in transaction mode, and returns it with its URL.
    pub(crate) async fn start_pgbouncer(&self) -> (ChildGuard, String) {
        let port = free_port();
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_file = users.txt\npool_mode = transaction\n",
            self.port
        );
        fs::write(self.path("pgbouncer.ini"), settings).unwrap();
        fs::write(self.path("users.txt"), "\"postgres\" \"secret\"\n").unwrap();
        let child = self.command("pgbouncer").args(["--quiet", "pgbouncer.ini"]).spawn();
        let child = child.unwrap_or_else(|error| panic!("pgbouncer: {error}; run scripts/install-tools"));
        let child = ChildGuard::new(child);
        let is_listening = async || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok();
        wait_until("PgBouncer listens", is_listening).await;
        (child, url_at(port))
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            eprintln!("PostgreSQL's log:\n{}", fs::read_to_string(self.path("log")).unwrap_or_default());
        }
    }
}

/// Returns the URL for a proxy at `port`.
pub(crate) fn url_at(port: u16) -> String {
    format!("postgresql://postgres:secret@127.0.0.1:{port}/postgres")
}
