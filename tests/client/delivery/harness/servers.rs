//! The Redis deployment under test: one server or a cluster.

use redis::aio::MultiplexedConnection;
use rsc_client::{ConnectionSettings, RedisMode};

use rsc_testkit::{RedisCluster, RedisServer};

pub(crate) enum Servers {
    Single(Box<RedisServer>),
    Cluster(RedisCluster),
}

impl Servers {
    pub(crate) fn single() -> Self {
        Servers::Single(Box::new(RedisServer::start()))
    }

    /// Starts a cluster of three masters that never fails over, because a failover can lose writes.
    pub(crate) fn cluster() -> Self {
        let cluster = RedisCluster::start();
        for index in cluster.indices() {
            cluster.node(index).exec(&["CONFIG", "SET", "cluster-node-timeout", "3600000"]);
        }
        Servers::Cluster(cluster)
    }

    fn masters(&self) -> Vec<&RedisServer> {
        match self {
            Servers::Single(server) => vec![server],
            Servers::Cluster(cluster) => {
                cluster.masters().into_iter().map(|index| cluster.node(index)).collect()
            }
        }
    }

    /// Returns the URL of one master, from which clients discover the others.
    pub(crate) fn url(&self) -> String {
        self.masters()[0].url()
    }

    /// Returns the flags that `rsc` needs in addition to `--redis-url`.
    pub(crate) fn flags(&self) -> &'static [&'static str] {
        match self {
            Servers::Single(_) => &[],
            Servers::Cluster(_) => &["--redis-mode", "cluster"],
        }
    }

    pub(crate) fn settings(&self, client_name: &str) -> ConnectionSettings {
        let mode = match self {
            Servers::Single(_) => RedisMode::Standalone,
            Servers::Cluster(_) => RedisMode::Cluster,
        };
        ConnectionSettings {
            mode,
            client_name: client_name.to_owned(),
            ..ConnectionSettings::new(self.url())
        }
    }

    /// Connects to the master of `key`.
    pub(crate) async fn connection_for(&self, key: &str) -> MultiplexedConnection {
        match self {
            Servers::Single(server) => server.connection().await,
            Servers::Cluster(cluster) => cluster.node(cluster.master_of(key)).connection().await,
        }
    }

    /// Closes all connections of the clients with this name.
    pub(crate) async fn disconnect(&self, client_name: &str) {
        for master in self.masters() {
            for port in master.client_ports(client_name).await {
                let _: u64 = master.command(&["CLIENT", "KILL", "ADDR", &format!("127.0.0.1:{port}")]).await;
            }
        }
    }

    /// Sums a field of `INFO` over the masters.
    pub(crate) fn statistic(&self, name: &str) -> u64 {
        let value = |master: &RedisServer| master.info("default").unwrap()[name].parse::<u64>().unwrap();
        self.masters().into_iter().map(value).sum()
    }
}
