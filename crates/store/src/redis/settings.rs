//! Settings of the Redis store.

use std::time::Duration;

use rsc_protocol::keys::Keys;
use rsc_redis::{ConnectionSettings, InvalidValue, Setting, SettingNames, SettingsError};

use super::scripts::SCRIPTS;

/// Settings for [`RedisStore`](super::RedisStore). The `Debug` output omits secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisSettings {
    /// Connection settings. The store supplies the `scripts` field itself.
    pub connection: ConnectionSettings,
    /// The names of the coordinator's keys.
    pub keys: Keys,
    /// TTL of the group and stream mutexes. At least 1 ms (protocol: "Timing").
    pub mutex_ttl: Duration,
    /// Time limit for one command, including connecting. At least 1 ms.
    pub command_timeout: Duration,
    /// `redis.wait-replicas`: `None` waits for the in-sync replicas, and a number for at least that many.
    /// With 0, no write waits.
    pub wait_replicas: Option<u32>,
    /// Whether the audit trail is stored in Redis.
    pub audit_enabled: bool,
    /// Larger group metadata is reported as unreadable instead of being loaded.
    pub max_metadata_bytes: u64,
}

impl RedisSettings {
    /// Returns a metadata limit that no group of this size can reach (protocol: "Size limits").
    #[must_use]
    pub fn metadata_limit(max_members: u64, max_shards: u64) -> u64 {
        const BYTES_PER_STEP: u64 = 64 << 20;
        const MEMBERS_OR_SHARDS_PER_STEP: u64 = 10_000;
        let steps = max_members.max(max_shards).div_ceil(MEMBERS_OR_SHARDS_PER_STEP).max(1);
        steps.saturating_mul(BYTES_PER_STEP)
    }

    /// Creates settings with one shared connection, a 5 s mutex TTL and a 2 s command timeout.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        RedisSettings {
            connection: ConnectionSettings {
                connections: 1,
                client_name: "rsc:rsc".to_owned(),
                names: SettingNames::CONFIG_KEYS,
                ..ConnectionSettings::new(url)
            },
            keys: Keys::default(),
            mutex_ttl: Duration::from_secs(5),
            command_timeout: Duration::from_secs(2),
            wait_replicas: None,
            audit_enabled: false,
            max_metadata_bytes: Self::metadata_limit(0, 0),
        }
    }

    /// Validates the settings and the TLS files without connecting.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self) -> Result<(), SettingsError> {
        self.validated_connection().map(|_| ())
    }

    /// Validates the settings and returns the connection settings with the store's scripts.
    pub(super) fn validated_connection(&self) -> Result<ConnectionSettings, SettingsError> {
        for (name, duration) in
            [("coordination.mutex-ttl", self.mutex_ttl), ("redis.command-timeout", self.command_timeout)]
        {
            if duration.as_millis() == 0 {
                return Err(self.connection.invalid(Setting::Other(name), InvalidValue::TooShort));
            }
        }
        let connection = ConnectionSettings { scripts: SCRIPTS.sources(), ..self.connection.clone() };
        connection.check()?;
        Ok(connection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_invalid_setting() {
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
        assert!(
            broken(|settings| settings.connection.database = Some(-1)).contains("the database in redis.urls")
        );
    }

    #[test]
    fn secrets_stay_out_of_debug_and_errors() {
        let mut settings = RedisSettings::new("redis://u:secret@host:port");
        settings.connection.password = Some("secret".into());
        assert!(!format!("{settings:?}").contains("secret"));
        assert!(!settings.check().unwrap_err().to_string().contains("secret"));
    }
}
