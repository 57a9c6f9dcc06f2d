//! The cluster slot of a key.

/// Returns the cluster slot of `key`, honouring hash tags.
pub(crate) fn key_slot(key: &str) -> u16 {
    let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map(|(tag, _)| tag);
    rsc_protocol::hash::redis_slot(tag.filter(|tag| !tag.is_empty()).unwrap_or(key))
}
