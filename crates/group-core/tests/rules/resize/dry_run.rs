//! A dry run predicts the result of the migration.

use std::collections::BTreeMap;

use crate::support::streams::*;
use crate::support::{Client, settle};
use rsc_group_core::resize::{plan_group, share_of_keys_moved};

fn owners(stream: &Stream) -> BTreeMap<u32, String> {
    let targets = stream.groups[0].group().targets;
    targets
        .iter()
        .flat_map(|(id, set)| set.iter().map(|shard| (shard, id.clone())).collect::<Vec<_>>())
        .collect()
}

#[test]
fn predicts_actual_moves() {
    for (from, to) in [(4, 7), (7, 4), (5, 0), (0, 3), (6, 6)] {
        let mut stream = Stream::new(from, &["billing"]);
        let mut clients: Vec<Client> = ["a", "b", "c"].iter().map(|id| Client::new(id, id)).collect();
        settle(&mut stream.groups[0], &mut clients.iter_mut().collect::<Vec<_>>());
        stream.now = stream.groups[0].now;
        let group = stream.groups[0].group();
        let plan = plan_group(&group, to);
        assert_eq!(stream.groups[0].group(), group);
        assert_eq!(plan.consumer_group, "billing");
        let before = owners(&stream);
        if from != to {
            stream.scale(to);
            let end = stream.now.plus(ROUTING_WAIT + 30_000);
            while stream.now < end {
                for client in &mut clients {
                    client.heartbeat(&mut stream.groups[0]);
                }
                stream.drive();
                stream.advance(3_000);
            }
        }
        stream.assert_settled(to);
        let after = owners(&stream);
        for row in &plan.moves {
            assert_eq!(before.get(&row.shard_index), row.from.as_ref(), "{from} to {to}");
            assert_eq!(after.get(&row.shard_index), row.to.as_ref(), "{from} to {to}");
        }
        let moved = (0..from.max(to)).filter(|shard| before.get(shard) != after.get(shard)).count();
        assert_eq!(plan.moves.len(), moved, "{from} to {to}: number of moves");
        let sizes: BTreeMap<String, usize> =
            stream.groups[0].group().targets.iter().map(|(id, set)| (id.clone(), set.len())).collect();
        assert_eq!(plan.shards_per_member, sizes);
    }
}

#[test]
fn moves_shard_from_current_owner() {
    let mut stream = Stream::new(2, &["billing"]);
    let (mut slow, mut next) = (Client::new("slow", "slow"), Client::new("next", "next"));
    settle(&mut stream.groups[0], &mut [&mut slow]);
    next.heartbeat(&mut stream.groups[0]);
    let group = stream.groups[0].group();
    let moving = group.target("next").iter().next().unwrap();
    let plan = plan_group(&group, 0);
    let row = plan.moves.iter().find(|row| row.shard_index == moving).unwrap();
    assert_eq!((row.from.as_deref(), row.to.as_deref()), (Some("slow"), None));
}

#[test]
fn no_moves_without_members() {
    let stream = Stream::new(3, &["billing"]);
    let plan = plan_group(&stream.groups[0].group(), 5);
    assert!(plan.moves.is_empty() && plan.shards_per_member.is_empty());
}

#[test]
fn computes_fraction_of_moved_keys() {
    for (from, to) in [(1, 2), (4, 6), (6, 4), (12, 12), (7, 5), (8, 16)] {
        // Over one whole period of both remainders.
        let period = from * to;
        let moved = (0..period).filter(|hash| hash % from != hash % to).count();
        let expected = moved as f64 / f64::from(period);
        assert!((share_of_keys_moved(from, to) - expected).abs() < 1e-9, "{from} to {to}");
    }
    assert_eq!(
        (share_of_keys_moved(0, 4), share_of_keys_moved(4, 0), share_of_keys_moved(0, 0)),
        (1.0, 1.0, 0.0)
    );
}
