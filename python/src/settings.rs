//! The settings that consumers and producers share. The Python layer has checked their types.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use pyo3::prelude::*;
use rsc_client::{ConnectionSettings, Credentials, RedisMode, SettingNameStyle, TlsSettings};

/// Calls the builder method of the same name for each setting that is not `None`.
macro_rules! apply {
    ($builder:ident, $settings:expr, $($name:ident),+) => {
        $(if let Some(value) = $settings.$name {
            $builder = $builder.$name(value);
        })+
    };
}

/// Applies a [`Connection`] to either kind of builder.
macro_rules! connect {
    ($builder:expr, $connection:expr, $client_name:expr) => {{
        let connection = $connection;
        let mut builder = $builder
            .stream(connection.stream)
            .credentials(crate::settings::credentials(connection.credentials));
        if let Some(redis) = connection.redis {
            builder = builder.redis(redis.into_settings($client_name));
        }
        for url in connection.coordinators {
            builder = builder.coordinator(url);
        }
        crate::settings::apply!(builder, connection, coordinator_ca_file, command_timeout);
        builder
    }};
}

pub(crate) use {apply, connect};

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Connection {
    pub(crate) stream: String,
    pub(crate) coordinators: Vec<String>,
    pub(crate) coordinator_ca_file: Option<PathBuf>,
    /// The name of a [`Credentials`] constructor, then its arguments.
    pub(crate) credentials: Vec<String>,
    pub(crate) redis: Option<Redis>,
    pub(crate) command_timeout: Option<Duration>,
}

pub(crate) fn credentials(call: Vec<String>) -> Credentials {
    match call.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["login", username, password] => Credentials::login(username, password),
        ["basic", username, password] => Credentials::basic(username, password),
        ["token", token] => Credentials::token(token),
        ["token_file", path] => Credentials::token_file(path),
        _ => Credentials::default(),
    }
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Redis {
    pub(crate) urls: Vec<String>,
    /// Whether the application passed a plain URL instead of `RedisSettings`.
    is_url: bool,
    is_cluster: bool,
    pub(crate) sentinel_master: Option<String>,
    username: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
    pub(crate) database: Option<i64>,
    ca_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    server_name: Option<String>,
    tls_insecure: bool,
    node_mappings: BTreeMap<String, String>,
    connect_timeout: Option<Duration>,
}

impl Redis {
    pub(crate) fn into_settings(self, client_name: &str) -> ConnectionSettings {
        let defaults = ConnectionSettings::new("");
        ConnectionSettings {
            mode: match self.sentinel_master {
                Some(master) => RedisMode::Sentinel { master },
                None if self.is_cluster => RedisMode::Cluster,
                None => RedisMode::Standalone,
            },
            urls: self.urls,
            username: self.username,
            password: self.password,
            password_file: self.password_file,
            database: self.database,
            tls: TlsSettings {
                ca_file: self.ca_file,
                certificate_file: self.certificate_file,
                key_file: self.key_file,
                server_name: self.server_name,
                insecure: self.tls_insecure,
            },
            node_mappings: self.node_mappings,
            client_name: client_name.to_owned(),
            connect_timeout: self.connect_timeout.unwrap_or(defaults.connect_timeout),
            name_style: if self.is_url {
                SettingNameStyle::PythonUrl
            } else {
                SettingNameStyle::PythonArguments
            },
            ..defaults
        }
    }
}
