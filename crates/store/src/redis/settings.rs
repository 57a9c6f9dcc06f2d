//! How to reach Redis and what to call the keys there, checked before anything is connected.

use std::time::Duration;

use rsc_protocol::keys::Keys;
use rsc_redis::{ConnectionSettings, SettingNameStyle, SettingsError};

use super::scripts::SCRIPTS;

/// How [`RedisStore`](super::RedisStore) reaches Redis and what it calls its keys. Shown without secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisSettings {
    /// How servers are reached. All calls for one group go through the same one of its connections; what people read of streams
    /// goes through one more, made when it is first needed. The command timeout cuts an attempt to connect, too. The store adds
    /// its scripts.
    pub connection: ConnectionSettings,
    /// Names the coordinator's own keys.
    pub keys: Keys,
    /// How long a mutex lasts unless renewed; at least 1 ms (protocol 10: 5 s).
    pub mutex_ttl: Duration,
    /// How long one call may take, connecting included; more than 0.
    pub command_timeout: Duration,
    /// How many replicas [`GroupStore::commit_replicated`](crate::GroupStore::commit_replicated) waits for.
    pub wait_replicas: u32,
    /// Whether the audit trail is kept here too.
    pub audit_enabled: bool,
}

impl RedisSettings {
    /// The defaults for a server at `url`: mutex TTL 5 s, command timeout 2 s, connect timeout 1 s, two
    /// connections.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        RedisSettings {
            connection: ConnectionSettings {
                connections: 2,
                client_name: "rsc:rsc".to_owned(),
                name_style: SettingNameStyle::ConfigKeys,
                ..ConnectionSettings::new(url)
            },
            keys: Keys::default(),
            mutex_ttl: Duration::from_secs(5),
            command_timeout: Duration::from_secs(2),
            wait_replicas: 0,
            audit_enabled: false,
        }
    }

    /// Checks everything that needs no server, files included.
    ///
    /// # Errors
    /// What cannot work with any server.
    pub fn check(&self) -> Result<(), SettingsError> {
        self.validated_connection().map(|_| ())
    }

    /// What concerns the connections, if the rest can work.
    pub(super) fn validated_connection(&self) -> Result<ConnectionSettings, SettingsError> {
        for (name, duration) in
            [("coordination.mutex-ttl", self.mutex_ttl), ("redis.command-timeout", self.command_timeout)]
        {
            if duration.as_millis() == 0 {
                return Err(SettingsError::TooShort(name));
            }
        }
        let scripts = SCRIPTS.all().iter().map(|script| script.source).collect();
        let connection = ConnectionSettings { scripts, ..self.connection.clone() };
        connection.check()?;
        Ok(connection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_work_is_refused_with_the_key_that_is_wrong() {
        let broken = |change: fn(&mut RedisSettings)| {
            let mut settings = RedisSettings::new("redis://127.0.0.1");
            change(&mut settings);
            settings.check().unwrap_err().to_string()
        };
        assert!(broken(|settings| settings.mutex_ttl = Duration::ZERO).contains("coordination.mutex-ttl"));
        assert!(
            broken(|settings| settings.command_timeout = Duration::ZERO).contains("redis.command-timeout")
        );
        assert!(
            broken(|settings| settings.connection.connect_timeout = Duration::ZERO)
                .contains("redis.connect-timeout")
        );
        assert!(broken(|settings| settings.connection.database = Some(-1)).contains("redis.database"));
    }

    #[test]
    fn secrets_stay_out_of_debug_and_errors() {
        let mut settings = RedisSettings::new("redis://u:geheim@host:port");
        settings.connection.password = Some("geheim".into());
        assert!(!format!("{settings:?}").contains("geheim"));
        assert!(!settings.check().unwrap_err().to_string().contains("geheim"));
    }
}
