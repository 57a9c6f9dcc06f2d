//! The cluster slot map and parsers for the `CLUSTER` commands.

use std::collections::BTreeMap;

use redis::Value;
use rsc_protocol::hash::CLUSTER_SLOTS;

use crate::config::address::{Address, NodeMappings};
use crate::values::text;

/// An inclusive range of slots and the nodes that serve it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotRange {
    first: u16,
    last: u16,
    pub master: Address,
    pub replicas: Vec<Address>,
}

/// Slot ranges in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotMap(Vec<SlotRange>);

impl SlotMap {
    /// Parses the `CLUSTER SLOTS` reply of the node at `from`. Returns `None` if it is malformed or
    /// empty.
    pub(crate) fn parse(reply: Value, from: &Address, mappings: &NodeMappings) -> Option<Self> {
        let mut ranges = Vec::new();
        for range in reply.into_sequence().ok()? {
            let mut parts = range.into_sequence().ok()?.into_iter();
            let first = slot(parts.next()?)?;
            let last = slot(parts.next()?)?;
            if first > last {
                return None;
            }
            // A range whose master has no address counts as unserved.
            let Some(master) = parts.next().and_then(|node| address(node, from)) else { continue };
            let nodes = parts.filter_map(|node| address(node, from));
            let mut replicas: Vec<Address> = nodes.map(|node| mappings.map_address(node)).collect();
            replicas.sort();
            ranges.push(SlotRange { first, last, master: mappings.map_address(master), replicas });
        }
        ranges.sort();
        (!ranges.is_empty()).then_some(SlotMap(ranges))
    }

    pub(crate) fn owner(&self, slot: u16) -> Option<&Address> {
        let at = self.0.partition_point(|range| range.last < slot);
        self.0.get(at).filter(|range| range.first <= slot).map(|range| &range.master)
    }

    /// Returns a slot that identifies each master, in ascending order.
    ///
    /// It is the middle of the master's longest range, because resharding moves the slots at the ends first.
    pub(crate) fn one_slot_per_master(&self) -> Vec<(u16, Address)> {
        let mut longest = BTreeMap::<&Address, &SlotRange>::new();
        for range in &self.0 {
            let known = longest.entry(&range.master).or_insert(range);
            if range.last - range.first > known.last - known.first {
                *known = range;
            }
        }
        let middle = |range: &SlotRange| (range.first.midpoint(range.last), range.master.clone());
        let mut slots: Vec<_> = longest.into_values().map(middle).collect();
        slots.sort();
        slots
    }

    pub(crate) fn ranges(&self) -> &[SlotRange] {
        &self.0
    }

    /// Returns the number of slots without a master.
    pub(crate) fn unserved(&self) -> u32 {
        let served: u32 = self.0.iter().map(|range| u32::from(range.last - range.first) + 1).sum();
        u32::from(CLUSTER_SLOTS).saturating_sub(served)
    }
}

/// Extracts replicas and failed masters from a `CLUSTER SHARDS` reply (Redis 7).
///
/// This includes new and unreachable nodes that `CLUSTER SLOTS` omits. Addresses are not mapped.
pub fn parse_slotless_shards(reply: Value, from: &Address, tls: bool) -> Option<Vec<Address>> {
    let mut slotless = Vec::new();
    for shard in reply.into_sequence().ok()? {
        let fields: Vec<(Value, Value)> = shard.into_map_iter().ok()?.collect();
        let field =
            |name: &str| fields.iter().find(|(key, _)| is_text(key, name)).map(|(_, value)| value.clone());
        let serves_slots = field("slots")?.into_sequence().is_ok_and(|slots| !slots.is_empty());
        for node in field("nodes")?.into_sequence().ok()? {
            let attributes: Vec<(Value, Value)> = node.into_map_iter().ok()?.collect();
            let attribute = |name: &str| {
                attributes.iter().find(|(key, _)| is_text(key, name)).map(|(_, value)| value.clone())
            };
            let is_replica = attribute("role").is_some_and(|role| !is_text(&role, "master"));
            let has_failed = attribute("health").is_some_and(|health| is_text(&health, "fail"));
            let port =
                if tls { attribute("tls-port").or_else(|| attribute("port")) } else { attribute("port") };
            let is_wanted = has_failed || (is_replica && serves_slots);
            if is_wanted && let Some(port) = port {
                let host = attribute("endpoint").unwrap_or(Value::Nil);
                slotless.extend(address(Value::Array(vec![host, port]), from));
            }
        }
    }
    Some(slotless)
}

/// Like [`parse_slotless_shards`], but for `CLUSTER NODES`, which Redis 6.2 also supports.
pub fn parse_slotless_nodes(reply: Value, from: &Address) -> Option<Vec<Address>> {
    let lines = text(reply).ok()?;
    let slotless = |line: &str| {
        let mut columns = line.split(' ').skip(1);
        let at = columns.next()?;
        let flags = columns.next()?;
        let is_flagged = |wanted: &str| flags.split(',').any(|flag| flag == wanted);
        // The columns after the link state are slots.
        if !is_flagged("slave") && (!is_flagged("fail") || columns.nth(5).is_some()) {
            return None;
        }
        let mut address = Address::parse(at.split(['@', ',']).next()?)?;
        if address.host.is_empty() {
            address.host.clone_from(&from.host);
        }
        Some(address)
    };
    Some(lines.lines().filter_map(slotless).collect())
}

fn is_text(value: &Value, wanted: &str) -> bool {
    text(value.clone()).is_ok_and(|text| text == wanted)
}

fn slot(value: Value) -> Option<u16> {
    match value {
        Value::Int(number) => u16::try_from(number).ok().filter(|slot| *slot < CLUSTER_SLOTS),
        _ => None,
    }
}

fn address(node: Value, from: &Address) -> Option<Address> {
    let mut parts = node.into_sequence().ok()?.into_iter();
    let host = match parts.next()? {
        Value::Nil => String::new(),
        host => text(host).ok()?,
    };
    let Value::Int(port) = parts.next()? else { return None };
    let port = u16::try_from(port).ok().filter(|port| *port != 0)?;
    match host.as_str() {
        // `?` is an unknown hostname. An empty host means the node that replied.
        "?" => None,
        "" => Some(Address::new(&from.host, port)),
        host => Some(Address::new(host, port)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot::key_slot;

    fn node(host: Value, port: i64) -> Value {
        Value::Array(vec![host, Value::Int(port), Value::BulkString(b"id".to_vec())])
    }

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    #[test]
    fn hash_tag_determines_slot() {
        assert_eq!(key_slot("P:{a:b}:metadata"), key_slot("{a:b}"));
        assert_eq!(key_slot("{a:b}"), rsc_protocol::hash::redis_slot("a:b"));
        assert_eq!(key_slot("{}x"), rsc_protocol::hash::redis_slot("{}x"));
        assert_eq!(key_slot("orders:0"), rsc_protocol::hash::redis_slot("orders:0"));
        assert_eq!(key_slot("a}b{c}d{e}"), rsc_protocol::hash::redis_slot("c"));
    }

    #[test]
    fn parses_slot_map() {
        let from = Address::new("localhost", 7000);
        let mappings =
            NodeMappings::parse(&[("10.0.0.2:6379".to_owned(), "localhost:7002".to_owned())].into()).unwrap();
        let range = |first, last, nodes: Vec<Value>| {
            Value::Array([Value::Int(first), Value::Int(last)].into_iter().chain(nodes).collect())
        };
        let reply = Value::Array(vec![
            range(8192, 16_000, vec![node(bulk("10.0.0.2"), 6379), node(bulk(""), 7001)]),
            range(0, 8191, vec![node(Value::Nil, 7000)]),
            range(16_001, 16_001, vec![node(bulk("?"), 7000)]),
        ]);
        let slot_map = SlotMap::parse(reply, &from, &mappings).unwrap();
        assert_eq!(slot_map.owner(0), Some(&from));
        assert_eq!(slot_map.owner(8191), Some(&from));
        assert_eq!(slot_map.owner(8192), Some(&Address::new("localhost", 7002)));
        assert_eq!(slot_map.owner(16_000), Some(&Address::new("localhost", 7002)));
        assert_eq!((slot_map.owner(16_001), slot_map.unserved()), (None, 383));
        let nameless = range(0, 9, vec![node(bulk("?"), 7000), node(bulk("replica"), 7001)]);
        assert_eq!(SlotMap::parse(Value::Array(vec![nameless]), &from, &mappings), None);
        assert_eq!(slot_map.ranges()[1].replicas, [Address::new("localhost", 7001)]);
    }

    #[test]
    fn finds_replicas_and_failed_masters() {
        let from = Address::new("a", 1);
        let node = |port: i64, role: &str, health: &str| {
            let attributes = [("port", Value::Int(port)), ("endpoint", bulk("a")), ("role", bulk(role))];
            let attributes = attributes.into_iter().chain([("health", bulk(health))]);
            Value::Array(attributes.flat_map(|(name, value)| [bulk(name), value]).collect())
        };
        let shard = |slots: &[i64], nodes: Vec<Value>| {
            let slots = slots.iter().copied().map(Value::Int).collect();
            Value::Array(vec![bulk("slots"), Value::Array(slots), bulk("nodes"), Value::Array(nodes)])
        };
        let of_one = vec![node(1, "master", "online"), node(2, "replica", "fail"), node(3, "master", "fail")];
        let reply = Value::Array(vec![
            shard(&[0, 9], of_one),
            shard(&[], vec![node(4, "master", "fail")]),
            shard(&[], vec![node(5, "master", "online")]),
        ]);
        let slotless = parse_slotless_shards(reply, &from, false).unwrap();
        assert_eq!(slotless, [2, 3, 4].map(|port| Address::new("a", port)));

        let lines = "1f a:1@11 myself,master - 0 0 1 connected 0-9\n2f a:2@12,host slave,fail 1f 0 0 1 connected\n\
                     3f :3@13 master,fail - 0 0 1 disconnected\n4f a:4@14 master - 0 0 1 connected\n\
                     5f a:5@15 master,fail - 0 0 1 disconnected 10-19\n";
        let slotless = parse_slotless_nodes(bulk(lines), &from).unwrap();
        assert_eq!(slotless, [2, 3].map(|port| Address::new("a", port)));
    }

    #[test]
    fn rejects_malformed_slot_map() {
        let from = Address::new("a", 1);
        for reply in [
            Value::Nil,
            Value::Okay,
            Value::Array(vec![]),
            Value::Array(vec![Value::Int(1)]),
            Value::Array(vec![Value::Array(vec![Value::Int(0), Value::Int(99_999), node(bulk("a"), 1)])]),
            Value::Array(vec![Value::Array(vec![Value::Int(0), Value::Int(1), node(bulk("a"), 0)])]),
            Value::Array(vec![Value::Array(vec![Value::Int(2), Value::Int(1), node(bulk("a"), 1)])]),
        ] {
            assert_eq!(SlotMap::parse(reply.clone(), &from, &NodeMappings::default()), None, "{reply:?}");
        }
    }
}
