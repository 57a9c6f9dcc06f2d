//! Chooses both default ports or neither.
//!
//! With only one of them, a client without settings would use our coordinator with someone else's
//! Redis, or the reverse.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::Path;

use anyhow::bail;
use socket2::{Domain, Socket, Type};

use super::private_redis::{MemoryLimit, PrivateRedis};

/// The addresses on which a server answers for `localhost`. On macOS, they can be bound separately.
const LOCAL_ADDRESSES: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::UNSPECIFIED),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ports {
    pub(super) coordinator: u16,
    pub(super) redis: u16,
}

impl Ports {
    /// The ports that clients use if they have no settings.
    pub(super) const DEFAULT: Ports = Ports { coordinator: 8080, redis: 6379 };
}

/// Starts Redis, and returns it with the address for the coordinator, which is `listen` if given.
pub(super) async fn start_redis(
    program: &Path,
    listen: Option<SocketAddr>,
    preferred: Ports,
) -> anyhow::Result<(PrivateRedis, SocketAddr)> {
    if let Some(listen) = listen {
        if is_in_use(listen) {
            bail!("{listen} is already in use: leave out --listen to get a free port");
        }
    } else if let Some(redis) = start_if_both_are_free(program, preferred).await {
        return Ok((redis, loopback(preferred.coordinator)));
    }
    Ok((PrivateRedis::start_on_free_port(program, MemoryLimit::Small).await?, listen.unwrap_or(loopback(0))))
}

async fn start_if_both_are_free(program: &Path, ports: Ports) -> Option<PrivateRedis> {
    if !is_free(ports.redis) || !is_free(ports.coordinator) {
        return None;
    }
    // Of several `rsc dev` that start together, only one gets past this line.
    let _reserved = TcpListener::bind(loopback(ports.coordinator)).ok()?;
    PrivateRedis::start(program, ports.redis, MemoryLimit::Small).await.ok()
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn is_free(port: u16) -> bool {
    !LOCAL_ADDRESSES.into_iter().any(|address| is_in_use((address, port).into()))
}

/// Ignores other errors, such as that of a machine without IPv6.
fn is_in_use(address: SocketAddr) -> bool {
    bind_without_listening(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

fn bind_without_listening(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    // The closed connections of the last run must not count.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::dev::private_redis;

    #[tokio::test]
    async fn uses_both_preferred_ports_or_neither() {
        let program = private_redis::find().unwrap();
        let preferred = Ports { coordinator: rsc_testkit::free_port(), redis: rsc_testkit::free_port() };
        let uses_preferred = async || {
            let (redis, listen) = start_redis(&program, None, preferred).await.unwrap();
            let used = [listen.port() == preferred.coordinator, redis.address().port() == preferred.redis];
            redis.stop().await;
            used
        };

        assert_eq!(uses_preferred().await, [true, true]);
        for port in [preferred.coordinator, preferred.redis] {
            for host in ["127.0.0.1", "::1"] {
                // The machine may have no IPv6.
                let Ok(_taken) = TcpListener::bind((host, port)) else { continue };
                assert_eq!(uses_preferred().await, [false, false], "{host} {port}");
            }
        }
    }
}
