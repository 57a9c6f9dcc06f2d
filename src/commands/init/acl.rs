//! Derives the rules of the generated Redis users from `deploy/redis/users.acl`.

use anyhow::Context;
use ring::digest::{SHA256, digest};
use wildmatch::WildMatch;

use super::rights::Rights;

const SHIPPED_USERS: &str = include_str!("../../../deploy/redis/users.acl");
/// Stands for a stream in the key patterns of [`SHIPPED_USERS`].
const STREAM_PLACEHOLDER: &str = "<stream>";
/// Stands for a consumer group in those patterns.
const GROUP_PLACEHOLDER: &str = "<group>";

/// The permissions of one or more shipped users.
pub(super) struct Permissions {
    /// Each item is a rule or a whole selector.
    rules: Vec<&'static str>,
    /// Replaces [`GROUP_PLACEHOLDER`], if the rules name it.
    group: Option<String>,
}

impl Permissions {
    pub(super) fn admin() -> anyhow::Result<Self> {
        Self::of(&["admin"])
    }

    pub(super) fn coordinator() -> anyhow::Result<Self> {
        Self::of(&["maintenance"])
    }

    pub(super) fn application(rights: &Rights) -> anyhow::Result<Self> {
        match rights {
            Rights::Full => Self::of(&["consumer", "producer"]),
            Rights::PublishOnly => Self::of(&["producer"]),
            Rights::ConsumeAs(group) => {
                Ok(Permissions { group: Some(group.clone()), ..Self::of(&["group-consumer"])? })
            }
        }
    }

    fn of(shipped_users: &[&str]) -> anyhow::Result<Self> {
        let mut rules = Vec::new();
        for user in shipped_users {
            let start = format!("user {user} off >");
            let (_placeholder, permissions) = SHIPPED_USERS
                .lines()
                .find_map(|line| line.strip_prefix(&start)?.split_once(' '))
                .with_context(|| format!("users.acl has no user {user}"))?;
            let is_new = |rule: &&str| !rules.contains(rule);
            let added: Vec<&str> = split_rules(permissions).filter(is_new).collect();
            rules.extend(added);
        }
        Ok(Permissions { rules, group: None })
    }

    /// Returns the rules of a user who has these permissions on `streams`.
    ///
    /// The rules contain only a hash of the password. They allow selecting only `database`. No rule
    /// can deny database 0, in which every connection starts.
    pub(super) fn user_rules(&self, streams: &[String], database: u32, password: &str) -> String {
        let mut rules = vec![login_rules(password)];
        if database != 0 {
            rules.push(format!("+select|{database}"));
        }
        for rule in &self.rules {
            if rule.contains(STREAM_PLACEHOLDER) {
                rules.extend(streams.iter().map(|stream| self.apply_to_stream(rule, stream)));
            } else {
                rules.push((*rule).to_owned());
            }
        }
        rules.join(" ")
    }

    /// Returns the rules that extend a user who has `current_rules` to `streams`.
    pub(super) fn missing_rules(&self, streams: &[String], current_rules: &str) -> Vec<String> {
        // Redis reorders and merges commands when it lists a user, but keeps the key patterns.
        let current: Vec<&str> = key_patterns(current_rules).collect();
        let per_stream = self.rules.iter().filter(|rule| rule.contains(STREAM_PLACEHOLDER));
        per_stream
            .flat_map(|rule| streams.iter().map(|stream| self.apply_to_stream(rule, stream)))
            .filter(|rule| key_patterns(rule).any(|pattern| !current.contains(&pattern)))
            .collect()
    }

    fn apply_to_stream(&self, rule: &str, stream: &str) -> String {
        let rule = rule.replace(STREAM_PLACEHOLDER, stream);
        match &self.group {
            Some(group) => rule.replace(GROUP_PLACEHOLDER, group),
            None => rule,
        }
    }
}

/// Returns the rules that let a user log in with `password`, of which they contain only a hash.
pub(super) fn login_rules(password: impl AsRef<[u8]>) -> String {
    format!("on #{}", hex(digest(&SHA256, password.as_ref()).as_ref()))
}

/// Splits at the spaces that are outside of selectors.
fn split_rules(permissions: &str) -> impl Iterator<Item = &str> {
    let mut is_in_selector = false;
    permissions.split(move |character| {
        match character {
            '(' => is_in_selector = true,
            ')' => is_in_selector = false,
            _ => {}
        }
        character == ' ' && !is_in_selector
    })
}

fn key_patterns(rules: &str) -> impl Iterator<Item = &str> {
    rules.split([' ', '(', ')']).filter(|rule| rule.contains('~'))
}

/// Returns whether one Redis key can belong to both streams or patterns, as `order-events:eu:0` belongs to
/// `order-events` and `order-events:eu`.
pub(super) fn share_keys(one: &str, other: &str) -> bool {
    reaches(one, other) || reaches(other, one)
}

/// Returns whether the Redis user of the stream or pattern `outer` may have access to the keys of `inner`.
fn reaches(outer: &str, inner: &str) -> bool {
    // A user has the pattern `<stream>:*`, so only the text before its first wildcard keeps it apart.
    let fixed_part = |stream: &str| match stream.split_once(['*', '?']) {
        Some((start, _)) => start.to_owned(),
        None => format!("{stream}:"),
    };
    fixed_part(inner).starts_with(&fixed_part(outer))
}

/// Finds one of `streams` whose Redis user would reach one of `others`, although `streams` do not name that.
///
/// `orders` reaches `orders:eu` in this way. `shop-*` names `shop-eu`, so those two share it on purpose.
pub(super) fn find_leak<'s>(streams: &'s [String], others: &'s [String]) -> Option<(&'s str, &'s str)> {
    let names = |pattern: &str, stream: &str| WildMatch::new(pattern).matches(stream);
    let mut unnamed = others.iter().filter(|other| !streams.iter().any(|stream| names(stream, other)));
    unnamed.find_map(|other| {
        let outer = streams.iter().find(|stream| reaches(stream, other) && !names(other, stream))?;
        Some((outer.as_str(), other.as_str()))
    })
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Permissions {
        let rules =
            split_rules("%R~<stream>:* +xread (+xadd ~<stream>:*:dlq ~<stream>:x:{<stream>:*})").collect();
        Permissions { rules, group: None }
    }

    #[test]
    fn repeats_patterns_and_selectors_for_each_stream() {
        let rules = example().user_rules(&["a".to_owned(), "b-*".to_owned()], 0, "secret");
        let expected =
            " %R~a:* %R~b-*:* +xread (+xadd ~a:*:dlq ~a:x:{a:*}) (+xadd ~b-*:*:dlq ~b-*:x:{b-*:*})";
        assert!(rules.ends_with(expected) && !rules.contains("secret"), "{rules}");
    }

    #[test]
    fn extends_a_user_only_to_new_streams() {
        let streams = ["a".to_owned(), "b".to_owned()];
        let current = example().user_rules(&streams[..1], 0, "secret");
        assert_eq!(example().missing_rules(&streams, &current), ["%R~b:*", "(+xadd ~b:*:dlq ~b:x:{b:*})"]);
    }

    #[test]
    fn keys_leak_unless_the_application_names_their_stream() {
        let leaks = |one: &str, other: &str| {
            let list = |streams: &str| Vec::from_iter(streams.split(' ').map(str::to_owned));
            find_leak(&list(one), &list(other)).is_some() || find_leak(&list(other), &list(one)).is_some()
        };
        for (one, other) in [
            ("a", "a:eu"),
            ("a", "a:*"),
            ("a", "a:eu-*"),
            ("a", "a a:eu"),
            ("a", "a a:*"),
            ("mail a:eu", "a:eu:north"),
            ("a*x", "a*y"),
            ("shop-*-eu", "shop-1-eu:vip"),
        ] {
            assert!(leaks(one, other), "{one} | {other}");
        }
        for (one, other) in [
            ("a", "a"),
            ("a", "a-eu"),
            ("a:eu", "a:us"),
            ("a a:eu", "a a:eu"),
            ("a a:eu", "a:eu"),
            ("a*", "a a:eu"),
            ("shop-*", "shop-eu"),
            ("shop-*", "shop-*-eu"),
        ] {
            assert!(!leaks(one, other), "{one} | {other}");
        }
    }

    #[test]
    fn nested_names_and_patterns_share_keys() {
        for (one, other) in [("a", "a"), ("a", "a:eu"), ("shop-*", "shop-eu"), ("s*", "shop-*"), ("a?", "ab")]
        {
            assert!(share_keys(one, other) && share_keys(other, one), "{one} {other}");
        }
        for (one, other) in [("a", "ab"), ("a:eu", "a:us"), ("shop-*", "shop"), ("a", "eu:a")] {
            assert!(!share_keys(one, other) && !share_keys(other, one), "{one} {other}");
        }
    }
}
