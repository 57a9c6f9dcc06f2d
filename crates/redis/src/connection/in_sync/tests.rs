use super::*;

const A: &str = "ip=::1,port=1,state=online,offset=42,lag=2";
const A_SILENT: &str = "ip=::1,port=1,state=online,offset=42,lag=3";
const A_LOADING: &str = "ip=::1,port=1,state=online,offset=0,lag=0";
const A_BEHIND: &str = "ip=::1,port=1,state=online,offset=41,lag=0";
const A_RESYNCHRONIZING: &str = "ip=::1,port=1,state=wait_bgsave,offset=42,lag=0";
const B: &str = "ip=::1,port=2,state=online,offset=42,lag=0,type=replica";

/// A set, and the replies that it gets at given milliseconds after its start.
struct Timeline {
    start: Instant,
    set: InSyncReplicas,
    replication_id: &'static str,
}

impl Timeline {
    fn expecting(count: usize, replication_id: &str) -> Self {
        let expected = Expected { count, replication_id: Some(replication_id.to_owned()) };
        let start = Instant::now() + MAX_LAG;
        Timeline { start, set: InSyncReplicas::new(expected), replication_id: "old" }
    }

    /// Starts with a reply that lists `replicas`.
    fn with(replicas: &[&str]) -> Self {
        let mut timeline = Timeline { set: InSyncReplicas::default(), ..Self::expecting(0, "old") };
        timeline.required_after(0, replicas);
        timeline
    }

    fn at(&self, milliseconds: u64) -> Instant {
        self.start + Duration::from_millis(milliseconds)
    }

    fn has_no_witness(&mut self) {
        self.set.hear(Testimony::Unavailable, self.start);
    }

    fn witness_has_heard(&mut self, heard_at: u64, asked_at: u64) {
        self.set.hear(Testimony::HeardAt(self.at(heard_at)), self.at(asked_at));
    }

    fn required_after(&mut self, milliseconds: u64, replicas: &[&str]) -> usize {
        self.required_after_slow_reply(milliseconds, milliseconds, replicas)
    }

    fn required_after_slow_reply(&mut self, sent: u64, received: u64, replicas: &[&str]) -> usize {
        let mut lines = vec!["role:master".to_owned(), format!("master_replid:{}", self.replication_id)];
        lines.extend(replicas.iter().enumerate().map(|(index, value)| format!("slave{index}:{value}")));
        lines.push("master_repl_offset:42".to_owned());
        let text = lines.join("\r\n");
        self.set.observe(&MasterInfo::parse(&text).unwrap(), self.at(sent), self.at(received));
        self.set.required()
    }
}

#[test]
fn replica_joins_once_it_has_acknowledged_and_keeps_up() {
    for not_in_sync in [A_RESYNCHRONIZING, A_LOADING, A_SILENT, A_BEHIND] {
        let mut timeline = Timeline::with(&[B]);
        assert_eq!(timeline.required_after(2_000, &[not_in_sync, B]), 1, "{not_in_sync}");
        assert_eq!(timeline.required_after(5_000, &[A, B]), 2, "{not_in_sync}");
    }
}

#[test]
fn slow_replica_joins_only_after_three_good_seconds() {
    let mut timeline = Timeline::with(&[A_SILENT]);
    assert_eq!(timeline.required_after(2_999, &[A]), 0);
    assert_eq!(timeline.set.too_slow(), ["::1:1"]);
    assert_eq!(timeline.required_after(3_000, &[A]), 1);
    assert!(timeline.set.too_slow().is_empty());
}

#[test]
fn missing_replica_leaves_once_the_witness_has_heard_from_the_master_since() {
    let mut timeline = Timeline::with(&[A]);
    assert_eq!(timeline.required_after(10_000, &[]), 1);
    assert!(!timeline.set.needs_witness(timeline.at(12_999)));
    assert!(timeline.set.needs_witness(timeline.at(13_000)));
    timeline.witness_has_heard(11_499, 60_000);
    assert_eq!(timeline.required_after(60_000, &[]), 1);
    timeline.witness_has_heard(11_500, 60_000);
    assert_eq!(timeline.required_after(60_000, &[]), 0);
}

#[test]
fn testimony_from_before_a_failover_could_be_known_releases_no_replica() {
    let mut timeline = Timeline::with(&[A]);
    timeline.required_after(10_000, &[]);
    timeline.witness_has_heard(12_999, 12_999);
    assert_eq!(timeline.required_after(20_000, &[]), 1);
}

#[test]
fn without_a_witness_every_lost_replica_stays_for_eight_seconds() {
    let mut timeline = Timeline::with(&[A, B]);
    timeline.required_after(10_000, &[B]);
    timeline.has_no_witness();
    assert_eq!(timeline.required_after(17_999, &[A_LOADING, B]), 2);
    assert_eq!(timeline.required_after(18_000, &[A_LOADING, B]), 1);
}

#[test]
fn slow_replica_counts_as_lost_since_it_fell_behind() {
    for slow in [A_SILENT, A_BEHIND] {
        let mut timeline = Timeline::with(&[A]);
        timeline.required_after(10_000, &[slow]);
        timeline.has_no_witness();
        assert_eq!(timeline.required_after(15_999, &[slow]), 1, "{slow}");
        assert_eq!(timeline.required_after(16_000, &[slow]), 0, "{slow}");
    }
}

#[test]
fn replica_that_has_caught_up_again_never_leaves() {
    let mut timeline = Timeline::with(&[A]);
    timeline.required_after(10_000, &[A_SILENT]);
    timeline.witness_has_heard(11_000, 11_000);
    assert_eq!(timeline.required_after(11_000, &[A]), 1);
    assert_eq!(timeline.required_after(13_000, &[A]), 1);
    assert!(!timeline.set.needs_witness(timeline.at(60_000)));
}

#[test]
fn resynchronizing_replica_leaves_at_once() {
    assert_eq!(Timeline::with(&[A]).required_after(1, &[A_RESYNCHRONIZING]), 0);
}

#[test]
fn returning_replica_counts_once_and_gets_the_full_time_again() {
    let mut timeline = Timeline::with(&[A, B]);
    timeline.required_after(1_000, &[B]);
    assert_eq!(timeline.required_after(2_000, &[B, A]), 2);
    timeline.required_after(3_000, &[B]);
    timeline.has_no_witness();
    assert_eq!(timeline.required_after(10_999, &[B]), 2);
}

#[test]
fn another_replica_does_not_replace_a_missing_one() {
    assert_eq!(Timeline::with(&[A]).required_after(1, &[B]), 2);
}

#[test]
fn reply_from_before_a_pause_removes_no_replica() {
    let mut timeline = Timeline::with(&[A, B]);
    timeline.required_after(100, &[B]);
    timeline.has_no_witness();
    assert_eq!(timeline.required_after_slow_reply(200, 60_000, &[B]), 2);
}

#[test]
fn replicas_at_one_address_count_separately() {
    let mut timeline = Timeline::with(&[A, A, A]);
    assert_eq!(timeline.required_after(1_000, &[A_RESYNCHRONIZING, A, A]), 2);
    // The replica that was outside already does not explain why another one is missing.
    assert_eq!(timeline.required_after(2_000, &[A_LOADING, A]), 2);
    timeline.has_no_witness();
    assert_eq!(timeline.required_after(10_000, &[A_LOADING, A]), 1);
}

#[test]
fn expected_replica_that_is_not_in_sync_counts_as_lost() {
    for replicas in [&[B][..], &[A_SILENT, B]] {
        let mut timeline = Timeline::expecting(2, "old");
        assert_eq!(timeline.required_after(5_000, replicas), 2);
        timeline.has_no_witness();
        assert_eq!(timeline.required_after(12_999, replicas), 2);
        assert_eq!(timeline.required_after(13_000, replicas), 1);
    }
}

#[test]
fn resynchronizing_replica_explains_a_missing_one_only_in_the_count_of_the_sentinels() {
    assert_eq!(Timeline::expecting(1, "old").required_after(0, &[A_RESYNCHRONIZING]), 1);

    let mut timeline = Timeline::expecting(0, "old");
    timeline.set = InSyncReplicas::new(Expected { count: 1, replication_id: None });
    assert_eq!(timeline.required_after(0, &[A_RESYNCHRONIZING]), 0);
}

#[test]
fn new_client_admits_a_replica_that_was_not_announced_only_once_it_has_caught_up() {
    let mut timeline = Timeline::expecting(0, "old");
    assert_eq!(timeline.required_after(0, &[A_BEHIND]), 0);
    assert_eq!(timeline.required_after(1, &[A]), 1);
}

#[test]
fn replica_outside_the_set_confirms_nothing_for_a_member() {
    let mut timeline = Timeline::with(&[A_SILENT, B]);
    assert_eq!(timeline.set.members_at(42), 1);
    assert_eq!(timeline.required_after(1_000, &[A]), 1);
    assert_eq!((timeline.set.members_at(42), timeline.set.outsiders()), (0, 1));
}

#[test]
fn new_master_waits_for_no_replica_of_the_former_one() {
    assert_eq!(Timeline::expecting(2, "former").required_after(0, &[B]), 1);

    let mut timeline = Timeline::with(&[A, B]);
    timeline.replication_id = "new";
    assert_eq!(timeline.required_after(1, &[B]), 1);
}
