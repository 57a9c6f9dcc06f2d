//! Limits a user to the streams that match its patterns.

use std::sync::Arc;

use rsc_protocol::GroupKey;
use wildmatch::WildMatch;

/// The streams that a caller may access. The default is all of them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Streams(Option<Arc<[WildMatch]>>);

impl Streams {
    pub(super) fn new(patterns: Option<&[String]>) -> Self {
        Streams(patterns.map(|patterns| patterns.iter().map(|pattern| WildMatch::new(pattern)).collect()))
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn allows(&self, stream_prefix: &str) -> bool {
        self.0.as_ref().is_none_or(|patterns| patterns.iter().any(|pattern| pattern.matches(stream_prefix)))
    }

    /// Whether every group that would have the same Redis keys as `group` is allowed.
    ///
    /// Otherwise only readable metadata shows that the keys belong to an allowed stream.
    pub(crate) fn owns_keys(&self, group: &GroupKey) -> bool {
        !self.is_limited() || possible_streams(&group.hash_tag()).all(|stream| self.allows(stream))
    }

    /// Returns an allowed stream whose Redis user reaches the keys of `stream`, although that one is forbidden.
    ///
    /// The Redis user of `a` has the pattern `a:*`, which also matches the shards of `a:b`.
    pub(super) fn leak_of<'a>(&self, stream: &'a str) -> Option<&'a str> {
        possible_streams(stream).find(|shorter| self.allows(shorter)).filter(|_| !self.allows(stream))
    }

    /// Returns a forbidden stream whose keys the new `group` would occupy, if any.
    ///
    /// The keys of `a` + `b:c` are reserved for the longer stream `a:b`, so that stream names can
    /// contain colons.
    pub(crate) fn displaced_by(&self, group: &GroupKey) -> Option<String> {
        let tag = group.hash_tag();
        let is_longer = |stream: &&str| stream.len() > group.stream_prefix().len();
        possible_streams(&tag).filter(is_longer).find(|stream| !self.allows(stream)).map(str::to_owned)
    }
}

/// Returns every stream that a `streamPrefix:consumerGroup` hash tag can belong to.
fn possible_streams(tag: &str) -> impl Iterator<Item = &str> {
    tag.match_indices(':').map(|(at, _)| &tag[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_whole_names() {
        let streams = Streams::new(Some(&["orders", "shop:*", "eu-?", "[x]"].map(str::to_owned)));
        for name in ["orders", "shop:", "shop:a/b:c", "eu-é", "[x]"] {
            assert!(streams.allows(name), "{name}");
        }
        for name in ["Orders", "orders2", "my-orders", "orders:0", "shop", "eu-", "eu-12", "x", "*", ""] {
            assert!(!streams.allows(name), "{name}");
        }
    }

    #[test]
    fn only_a_forbidden_name_below_an_allowed_one_leaks() {
        let streams = Streams::new(Some(&["orders", "a:b", "both", "both:eu", "all*"].map(str::to_owned)));
        assert_eq!(streams.leak_of("orders:eu"), Some("orders"));
        assert_eq!(streams.leak_of("a:b:c:d"), Some("a:b"));
        for name in ["orders", "orders-eu", "a", "a:c", "both:eu", "all:eu", "other:orders"] {
            assert_eq!(streams.leak_of(name), None, "{name}");
        }
        assert_eq!(Streams::default().leak_of("orders:eu"), None);
    }
}
