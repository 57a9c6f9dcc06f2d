//! Derives the rules of the generated Redis users from `deploy/redis/users.acl`.

use anyhow::Context;
use ring::digest::{SHA256, digest};

const SHIPPED_USERS: &str = include_str!("../../../deploy/redis/users.acl");
/// The start of every key pattern in [`SHIPPED_USERS`] that stands for a stream.
const EXAMPLE_STREAM: &str = "~orders:";

/// Returns the rules of a user who may do everything that the `shipped_users` may, on `streams`.
///
/// The rules contain only a hash of the password.
pub(super) fn rules(shipped_users: &[&str], streams: &[String], password: &str) -> anyhow::Result<String> {
    let hash = hex(digest(&SHA256, password.as_bytes()).as_ref());
    let mut rules = vec![format!("on #{hash}")];
    for user in shipped_users {
        let start = format!("user {user} off >");
        let (_placeholder, permissions) = SHIPPED_USERS
            .lines()
            .find_map(|line| line.strip_prefix(&start)?.split_once(' '))
            .with_context(|| format!("users.acl has no user {user}"))?;
        rules.extend(permissions.split(' ').map(|rule| apply_to_streams(rule, streams)));
    }
    Ok(rules.join(" "))
}

/// Repeats a key pattern of the example stream for each of `streams`. Other rules are unchanged.
fn apply_to_streams(rule: &str, streams: &[String]) -> String {
    let Some((selector_start, suffix)) = rule.split_once(EXAMPLE_STREAM) else { return rule.to_owned() };
    let patterns: Vec<String> = streams.iter().map(|stream| format!("~{stream}:{suffix}")).collect();
    format!("{selector_start}{}", patterns.join(" "))
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_the_example_stream_also_in_selectors() {
        let streams = ["mail".to_owned(), "shop-*".to_owned()];
        let rules = rules(&["orders-producer"], &streams, "secret").unwrap();
        assert!(rules.contains(" ~mail:* ~shop-*:* +xadd "), "{rules}");
        assert!(rules.contains(" (~mail:receipt:* ~shop-*:receipt:* +get +set +pexpire)"), "{rules}");
        assert!(!rules.contains("orders") && !rules.contains("secret"), "{rules}");
    }
}
