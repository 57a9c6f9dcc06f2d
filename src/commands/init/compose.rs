//! The Compose file of a deployment on one host (ADR 0016).
//!
//! `rsc init` replaces `rsc.toml` by renaming a new file, and Redis does that with `redis.conf`. A
//! container sees a rename only in a mounted folder, and must not mount the one with all passwords.
//! So each server has a folder, and the usual names of its files are links into it.

use std::collections::BTreeSet;

use rsc_process::args::UsageError;
use rustix::process::{getegid, geteuid};

use super::directory::{Action, Directory, FileChange, Owner};
use super::files::{self, CONFIG_FILE, REDIS_CONFIG_FILE};
use super::inputs::{Addresses, Endpoint};
use crate::config::RedisMode;

pub(super) const FILE: &str = "compose.yaml";
/// Describes what [`is_possible`] accepts.
pub(super) const REQUIREMENTS: &str =
    "a standalone Redis and all coordinators on one host, each with a port of its own above 1023";

const COORDINATOR_FOLDER: &str = "coordinator";
const COORDINATOR_FILES: [&str; 4] = [CONFIG_FILE, "coordinator.crt", "coordinator.key", "redis-ca.crt"];
pub(super) const REDIS_FOLDER: &str = "redis";
/// The files that Redis mounts one by one, and the settings that name them.
const REDIS_TLS_FILES: [(&str, &str); 3] =
    [("redis.crt", "tls-cert-file"), ("redis.key", "tls-key-file"), ("redis-ca.crt", "tls-ca-cert-file")];
/// The user of `deploy/Dockerfile`.
const IMAGE_USER: Owner = Owner { uid: 65532, gid: 65532 };
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Returns whether unprivileged containers on one host can serve `addresses`.
pub(super) fn is_possible(addresses: &Addresses) -> bool {
    let servers: Vec<&Endpoint> = addresses.redis.iter().chain(&addresses.coordinators).collect();
    let hosts: BTreeSet<String> = servers.iter().map(|server| server.server_name()).collect();
    let ports: BTreeSet<u16> = servers.iter().map(|server| server.port).collect();
    addresses.redis_mode == RedisMode::Standalone
        && (hosts.len() == 1 || servers.iter().all(|server| server.is_loopback()))
        && ports.len() == servers.len()
        && ports.iter().all(|port| *port >= FIRST_UNPRIVILEGED_PORT)
}

/// Returns the files of a new deployment, arranged for the containers, and the Compose file.
pub(super) fn arrange(
    generated: Vec<FileChange>,
    deployment_id: &str,
    addresses: &Addresses,
) -> Vec<FileChange> {
    let user = container_user();
    let folder = |name: &str, purpose: &'static str, mode: u32| FileChange {
        name: name.to_owned(),
        purpose,
        action: Action::CreateFolder { mode, owner: user },
    };
    let text = compose_file(deployment_id, addresses, user);
    let mut arranged = vec![
        files::private(FILE, "runs Redis and the coordinators in containers", text),
        // Applications read redis-ca.crt here.
        folder(COORDINATOR_FOLDER, "folder with the files that the coordinators mount", 0o755),
        folder(REDIS_FOLDER, "folder with the configuration and the data of Redis", 0o700),
    ];
    for mut file in generated {
        let name = file.name.clone();
        let folder = folder_of(&name);
        let is_mounted = folder.is_some() || REDIS_TLS_FILES.iter().any(|(tls_file, _)| *tls_file == name);
        if is_mounted && let Action::Create { owner, .. } = &mut file.action {
            *owner = Some(user);
        }
        if let Some(folder) = folder {
            file.name = format!("{folder}/{name}");
            let link = Action::CreateLink { target: file.name.clone() };
            arranged.push(FileChange { name, purpose: file.purpose, action: link });
        }
        arranged.push(file);
    }
    arranged
}

fn folder_of(file: &str) -> Option<&'static str> {
    if file == REDIS_CONFIG_FILE {
        Some(REDIS_FOLDER)
    } else {
        COORDINATOR_FILES.contains(&file).then_some(COORDINATOR_FOLDER)
    }
}

/// Returns the caller, who can then edit the containers' files. No container runs as root.
fn container_user() -> Owner {
    if geteuid().is_root() { IMAGE_USER } else { Owner { uid: geteuid().as_raw(), gid: getegid().as_raw() } }
}

fn compose_file(deployment_id: &str, addresses: &Addresses, user: Owner) -> String {
    let Owner { uid, gid } = user;
    let version = env!("CARGO_PKG_VERSION");
    let mut text = format!(
        r#"# Starts the servers, or applies a change of this file: docker compose up --detach --wait
# After editing {COORDINATOR_FOLDER}/{CONFIG_FILE} or {REDIS_FOLDER}/{REDIS_CONFIG_FILE}: docker compose restart SERVICE
name: rsc-{deployment_id}

x-server: &server
  # The servers have the addresses that their certificates name, also for each other.
  network_mode: host
  # The owner of the mounted files.
  user: "{uid}:{gid}"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s

x-coordinator: &coordinator
  <<: *server
  image: redis-stream-coordinator:{version}
  # Build or load the image first, because no registry has it.
  pull_policy: never
  volumes: ["./{COORDINATOR_FOLDER}:/etc/rsc:ro"]
  depends_on: [redis]

services:
"#
    );
    text += &redis_service(if addresses.has_redis_tls() { &REDIS_TLS_FILES } else { &[] });
    for (number, coordinator) in (1..).zip(&addresses.coordinators) {
        text += &coordinator_service(number, &coordinator.listen_address());
    }
    text
}

/// Overrides the host's paths in `redis.conf`. The image may deny those to the user, as it does `/root`.
fn redis_service(tls_files: &[(&str, &str)]) -> String {
    let mut arguments = String::new();
    let mut mounts = String::new();
    for (name, setting) in tls_files {
        arguments += &format!("\n      --{setting} /etc/rsc/{name}");
        mounts += &format!("\n      - ./{name}:/etc/rsc/{name}:ro");
    }
    format!(
        r"  redis:
    <<: *server
    image: docker.io/library/redis:8
    # The image's own entry point adds modules, which rsc does not need.
    entrypoint: >-
      redis-server /data/{REDIS_CONFIG_FILE} --dir /data{arguments}
    volumes:
      - ./{REDIS_FOLDER}:/data{mounts}
"
    )
}

/// Sets the address with a variable, because the image's health check cannot see a flag.
fn coordinator_service(number: u32, listen: &str) -> String {
    format!(
        r#"
  coordinator-{number}:
    <<: *coordinator
    environment:
      RSC_SERVER__LISTEN: "{listen}"
"#
    )
}

/// Fails if a change of `rsc.toml` or `redis.conf` would go anywhere but to the file that is mounted.
///
/// `sed -i` replaces the link with a file, and the containers would then keep a removed user. Redis can
/// write its folder, and a link of its own there must not lead `rsc init` to another file.
pub(super) fn check_configs_are_mounted(directory: &Directory) -> anyhow::Result<()> {
    for (folder, name) in [(COORDINATOR_FOLDER, CONFIG_FILE), (REDIS_FOLDER, REDIS_CONFIG_FILE)] {
        let Ok(mounted) = directory.join(folder).canonicalize().map(|folder| folder.join(name)) else {
            continue;
        };
        let Ok(edited) = directory.join(name).canonicalize() else { continue };
        if mounted.exists() && edited != mounted {
            return Err(UsageError::new(format!(
                "{name} no longer leads to the file {folder}/{name}, which {FILE} mounts; copy your edits \
                 there and run ln -sf {folder}/{name} {name}, or delete that file if you do not use Compose"
            ))
            .into());
        }
    }
    Ok(())
}
