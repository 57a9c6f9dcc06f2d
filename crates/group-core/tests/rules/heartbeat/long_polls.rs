//! The parked heartbeats that a change is compared with.

use crate::support::*;
use rsc_group_core::{Context, LongPolls, ParkedHeartbeat, decide_with_long_polls, load};
use rsc_protocol::HeartbeatRequest;

#[test]
fn release_rechecks_only_the_poll_that_waits_for_a_shard() {
    let mut fixture = Fixture::new(11);
    let mut clients: Vec<Client> = (0..10).map(|number| Client::new(&format!("m{number}"), "i")).collect();
    settle(&mut fixture, &mut Vec::from_iter(&mut clients));
    let has_two_shards = |client: &Client| fixture.group().target(&client.id).len() == 2;
    let position = clients.iter().position(has_two_shards).unwrap();
    let mut releasing = clients.remove(position);
    clients.push(Client::new("new", "i"));
    clients[9].heartbeat(&mut fixture);
    releasing.heartbeat(&mut fixture);

    let mut polls = LongPolls::default();
    for client in &mut clients {
        let request = HeartbeatRequest { wait_ms: Some(600), ..client.request(&mut fixture) };
        let response = fixture.send(request.clone());
        polls.insert(ParkedHeartbeat::try_park(&fixture.group(), &request, &response).unwrap());
    }
    polls.mark_checked(&fixture.group());

    let release = [heartbeat(releasing.request(&mut fixture))];
    let loaded = load(&fixture.key, &fixture.fields, &fixture.settings).unwrap();
    let context = Context { idle_until: loaded.group.idle_until(&fixture.settings), ..fixture.context() };
    let decision = decide_with_long_polls(&loaded, loaded.group.clone(), &release, &polls, &context);
    let [response] = decision.long_poll_responses.as_slice() else { panic!("{decision:?}") };
    assert_eq!((response.member_id.as_str(), assigned(response).len()), ("new", 1));
    assert_eq!(decision.stats.long_polls_checked, 1);
}
