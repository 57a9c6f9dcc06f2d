use std::collections::HashMap;

use super::*;

const A: &str = "ip=::1,port=1,state=online,offset=42,lag=2";
const A_SILENT: &str = "ip=::1,port=1,state=online,offset=42,lag=3";
const A_LOADING: &str = "ip=::1,port=1,state=online,offset=0,lag=0";
const A_BEHIND: &str = "ip=::1,port=1,state=online,offset=41,lag=0";
const A_COPYING: &str = "ip=::1,port=1,state=wait_bgsave,offset=42,lag=0";
const B: &str = "ip=::1,port=2,state=online,offset=42,lag=0,type=replica";
const PLACEHOLDER: &str = "ip=0.0.0.0,port=0,state=online,offset=0,lag=0";
const OF_DRAGONFLY: &str = "ip=::1,port=1,state=stable_sync,lag=17";

const ORIGINAL: &str = "master_replid:old\nmaster_repl_offset:42\nrun_id:first\nuptime_in_seconds:900";
const PROMOTED: &str = "master_replid:new\nmaster_replid2:old\nsecond_repl_offset:43\nmaster_repl_offset:42\n\
                        run_id:second\nuptime_in_seconds:900";
const RESTARTED: &str = "master_replid:new\nmaster_repl_offset:42\nrun_id:second\nuptime_in_seconds:0";
const RESTARTED_FROM_SNAPSHOT: &str = "master_replid:new\nmaster_replid2:old\nsecond_repl_offset:43\n\
                                       master_repl_offset:42\nrun_id:second\nuptime_in_seconds:1";
const WITHOUT_OFFSETS: &str = "master_replid:old\nmaster_repl_offset:0";

/// A set, and the replies that it gets at given milliseconds after its start.
struct Timeline {
    start: Instant,
    set: InSyncReplicas,
    /// The lines of `INFO` about the master itself.
    master: &'static str,
    /// The result of the `WAIT` before each reply.
    wait: Option<WaitCount>,
}

impl Timeline {
    fn of(master: &'static str) -> Self {
        Timeline {
            start: Instant::now() + Duration::from_mins(1),
            set: InSyncReplicas::default(),
            master,
            wait: None,
        }
    }

    /// Starts with a reply that lists `replicas`.
    fn with(replicas: &[&str]) -> Self {
        let mut timeline = Timeline::of(ORIGINAL);
        timeline.required_after(0, replicas);
        timeline
    }

    /// Starts a client with what `coordinator` announces.
    fn announced_by(coordinator: &Timeline) -> Self {
        let set =
            InSyncReplicas::announced(&coordinator.set.announcement(0, coordinator.start), coordinator.start);
        Timeline { set, wait: None, ..*coordinator }
    }

    fn at(&self, milliseconds: u64) -> Instant {
        self.start + Duration::from_millis(milliseconds)
    }

    /// Gives the replicas at the ports 1, 2 and so on these priorities at a sentinel.
    fn rank(&mut self, priorities: &[u32]) {
        let row = |(priority, port): (&u32, u32)| {
            let fields = [
                ("ip", "::1"),
                ("port", &port.to_string()),
                ("flags", "slave"),
                ("slave-priority", &priority.to_string()),
            ];
            HashMap::from(fields.map(|(name, value)| (name.to_owned(), value.to_owned())))
        };
        self.set.rank(vec![Ranking::from_rows(&Vec::from_iter(priorities.iter().zip(1..).map(row)))]);
    }

    fn text(&self, replicas: &[&str]) -> String {
        let rows = replicas.iter().enumerate().map(|(index, value)| format!("slave{index}:{value}\n"));
        format!("role:master\n{}{}", String::from_iter(rows), self.master)
    }

    fn required_after(&mut self, milliseconds: u64, replicas: &[&str]) -> usize {
        let text = self.text(replicas);
        let now = self.at(milliseconds);
        let info = &MasterInfo::parse(&text).unwrap();
        let process = &ServerProcess::parse(&text, now);
        self.set.observe(&Report { info, process, wait: self.wait, sent_at: now, received_at: now });
        self.set.required()
    }

    /// Like [`Self::required_after`], just after finding that there is no witness.
    fn required_without_witness(&mut self, milliseconds: u64, replicas: &[&str]) -> usize {
        self.set.hear(Testimony::Unavailable, self.at(milliseconds));
        self.required_after(milliseconds, replicas)
    }

    /// Like [`Self::required_after`], just after the witness has heard from the master.
    fn required_with_witness(&mut self, milliseconds: u64, replicas: &[&str]) -> usize {
        self.set.hear(Testimony::HeardAt(self.at(milliseconds)), self.at(milliseconds));
        self.required_after(milliseconds, replicas)
    }

    /// Counts the replicas that have a write at the master's offset, after a `WAIT` has counted `wait_count`.
    fn confirmations(&self, replicas: &[&str], wait_count: usize) -> usize {
        let text = self.text(replicas);
        let info = MasterInfo::parse(&text).unwrap();
        self.set.confirmations(&info, wait_count, Some(&info.position()))
    }

    fn replicas(&self) -> &ReplicaSet {
        self.set.replicas().unwrap()
    }
}

#[test]
fn replica_joins_once_it_has_acknowledged() {
    for copying in [A_COPYING, A_LOADING] {
        let mut timeline = Timeline::with(&[copying, B]);
        assert_eq!(timeline.set.required(), 1, "{copying}");
        assert_eq!(timeline.required_after(1, &[A, B]), 2, "{copying}");
    }
}

#[test]
fn probation_lasts_three_seconds_alone_and_ten_beside_a_member() {
    for (others, probation_ms) in [(&[][..], 3_000), (&[B], 10_000)] {
        let mut timeline = Timeline::with(others);
        let recovered = [&[A], others].concat();
        timeline.required_after(0, &[&[A_SILENT], others].concat());
        assert_eq!(timeline.required_after(probation_ms - 1, &recovered), others.len());
        assert_eq!(timeline.replicas().too_slow(), ["::1:1"]);
        assert_eq!(timeline.required_after(probation_ms, &recovered), others.len() + 1);
        assert!(timeline.replicas().too_slow().is_empty());
    }
}

#[test]
fn probation_doubles_with_each_relapse_until_ten_healthy_minutes() {
    let mut timeline = Timeline::with(&[A, B]);
    let mut now = 0;
    for (healthy_seconds, probation_seconds) in
        [(1, 10), (1, 20), (1, 40), (1, 80), (1, 160), (1, 300), (1, 300), (600, 10)]
    {
        now += healthy_seconds * 1_000;
        timeline.required_after(now, &[A, B]);
        timeline.required_after(now, &[A_SILENT, B]);
        now += probation_seconds * 1_000;
        assert_eq!(timeline.required_with_witness(now - 1, &[A, B]), 1, "{probation_seconds}");
        assert_eq!(timeline.required_after(now, &[A, B]), 2, "{probation_seconds}");
    }
}

#[test]
fn replica_is_slow_sooner_while_another_member_keeps_up() {
    for (replicas, limit_ms) in [(&[A_BEHIND][..], 2_000), (&[A_BEHIND, B], 1_200)] {
        let mut timeline = Timeline::with(replicas);
        timeline.required_after(limit_ms - 1, replicas);
        assert!(!timeline.set.is_in_doubt());
        timeline.required_after(limit_ms, replicas);
        assert!(timeline.set.is_in_doubt());
    }
}

#[test]
fn lost_replica_leaves_once_the_witness_has_heard_from_the_master_since() {
    for lost in [&[][..], &[A_COPYING], &[A_LOADING]] {
        let mut timeline = Timeline::with(&[A]);
        assert_eq!(timeline.required_after(10_000, lost), 1);
        assert_eq!(timeline.required_with_witness(12_999, lost), 1);
        timeline.set.hear(Testimony::HeardAt(timeline.at(11_499)), timeline.at(60_000));
        assert_eq!(timeline.required_after(60_000, lost), 1);
        timeline.set.hear(Testimony::HeardAt(timeline.at(11_500)), timeline.at(60_000));
        assert_eq!(timeline.required_after(60_000, lost), 0);
        assert!(timeline.set.has_lost_replicas());
    }
}

#[test]
fn without_a_witness_all_losses_end_eight_seconds_after_the_latest() {
    let mut timeline = Timeline::with(&[A, B]);
    timeline.required_after(10_000, &[B]);
    assert_eq!(timeline.required_without_witness(18_000, &[]), 2);
    assert_eq!(timeline.required_without_witness(25_999, &[]), 2);
    assert_eq!(timeline.required_without_witness(26_000, &[]), 0);
}

#[test]
fn slow_replica_counts_as_lost_since_it_fell_behind() {
    for slow in [A_SILENT, A_BEHIND] {
        let mut timeline = Timeline::with(&[A]);
        timeline.required_after(10_000, &[slow]);
        assert_eq!(timeline.required_without_witness(15_999, &[slow]), 1, "{slow}");
        assert_eq!(timeline.required_without_witness(16_000, &[slow]), 0, "{slow}");
    }
}

#[test]
fn replica_that_returns_once_ends_the_doubt_and_another_does_not() {
    let mut timeline = Timeline::with(&[A]);
    assert_eq!(timeline.required_after(1_000, &[B]), 2);
    assert_eq!(timeline.required_after(2_000, &[B, A]), 2);
    assert!(!timeline.set.is_in_doubt());
}

#[test]
fn replicas_at_one_address_count_separately() {
    let mut timeline = Timeline::with(&[A, A, A_COPYING]);
    // The replica that was outside already does not explain why another one is missing.
    assert_eq!(timeline.required_after(2_000, &[A_LOADING, A]), 2);
    assert_eq!(timeline.required_without_witness(10_000, &[A_LOADING, A]), 1);
}

#[test]
fn replica_outside_the_set_confirms_nothing_for_a_member() {
    let mut coordinator = Timeline::with(&[A_SILENT, B]);
    let mut client = Timeline::announced_by(&coordinator);
    for timeline in [&mut coordinator, &mut client] {
        assert_eq!(timeline.required_after(1_000, &[A]), 1);
        assert_eq!(timeline.confirmations(&[A], 1), 0);
    }
}

#[test]
fn replicas_that_are_known_only_by_number_count_as_lost_until_they_are_seen() {
    let mut by_sentinels = Timeline::of(ORIGINAL);
    by_sentinels.rank(&[100, 100, 0]);
    let mut by_number = Timeline::of(ORIGINAL);
    let announcement =
        ReplicatedMaster { replicas: 2, replication_id: "old".to_owned(), ..Default::default() };
    by_number.set = InSyncReplicas::announced(&announcement, by_number.start);
    for mut timeline in [by_sentinels, by_number] {
        assert_eq!(timeline.required_after(5_000, &[A_COPYING, B]), 2);
        assert_eq!(timeline.required_without_witness(12_999, &[A_COPYING, B]), 2);
        assert_eq!(timeline.required_without_witness(13_000, &[A_COPYING, B]), 1);
    }
}

#[test]
fn only_a_promoted_replica_takes_over_without_a_doubt() {
    for (master, required) in [(PROMOTED, 1), (RESTARTED, 2), (RESTARTED_FROM_SNAPSHOT, 2)] {
        let coordinator = Timeline::with(&[A, B]);
        for mut timeline in [Timeline::announced_by(&coordinator), coordinator] {
            timeline.master = master;
            assert_eq!(timeline.required_after(500, &[B]), required, "{master}");
            assert_eq!(timeline.required_without_witness(8_499, &[A, B]), required + 1, "{master}");
            assert_eq!(timeline.required_without_witness(8_500, &[A, B]), 2, "{master}");
        }
    }
}

#[test]
fn master_that_never_had_a_replica_restarts_without_a_doubt() {
    let mut timeline = Timeline::with(&[]);
    timeline.master = RESTARTED;
    assert_eq!(timeline.required_after(500, &[]), 0);
    assert!(!timeline.set.has_lost_replicas());
}

#[test]
fn overheard_sentinels_extend_a_doubt_only_if_they_may_name_another_server() {
    const OWN: &str = "::1:9";
    for (master, named, is_vetoed) in [
        (ORIGINAL, "::1:1", true),
        (ORIGINAL, OWN, false),
        (ORIGINAL, "redis.example.org:9", false),
        (RESTARTED, OWN, false),
        (RESTARTED, "redis.example.org:9", true),
    ] {
        let mut timeline = Timeline::with(&[A]);
        timeline.master = master;
        timeline.required_after(1_000, &[]);
        timeline.set.overhear(Some(Hello { epoch: 2, master: named.to_owned() }), Some(OWN.to_owned()));
        timeline.set.overhear(Some(Hello { epoch: 1, master: OWN.to_owned() }), None);
        assert_eq!(timeline.required_without_witness(20_999, &[]) == 1, is_vetoed, "{named} at {master}");
        assert_eq!(timeline.required_without_witness(21_000, &[]), 0, "{named} at {master}");
    }
}

#[test]
fn late_replica_stays_required_while_the_sentinels_would_promote_it() {
    for (priorities, replicas, chosen) in [
        (&[10, 100][..], &[A_BEHIND, B][..], true),
        (&[10, 100], &[B], true),
        (&[100, 100], &[A_BEHIND, B], false),
        (&[100], &[A_BEHIND], true),
        (&[100], &[A_SILENT], false),
        (&[100], &[], false),
    ] {
        let mut timeline = Timeline::with(&[A, B][..priorities.len()]);
        timeline.rank(priorities);
        timeline.required_after(2_000, replicas);
        let others = priorities.len() - 1;
        assert_eq!(
            timeline.required_with_witness(5_000, replicas),
            others + usize::from(chosen),
            "{replicas:?}"
        );
        assert_eq!(timeline.replicas().chosen().len(), usize::from(chosen));
    }
}

#[test]
fn new_preferred_replica_is_required_only_once_it_follows() {
    let mut timeline = Timeline::with(&[B]);
    timeline.rank(&[10, 100]);
    assert_eq!(timeline.required_after(1_000, &[A_LOADING, B]), 1);
    assert_eq!(timeline.required_after(4_000, &[A_BEHIND, B]), 2);
}

#[test]
fn replica_with_the_priority_0_is_outside_the_set_but_counts_toward_a_minimum() {
    let mut timeline = Timeline::with(&[A, B]);
    timeline.rank(&[0, 100]);
    assert_eq!(timeline.required_after(1, &[A, B]), 1);
    assert_eq!(timeline.confirmations(&[A, B], 1), 2);
    assert_eq!(timeline.required_after(5_000, &[A_SILENT, B]), 1);
    assert!(timeline.replicas().too_slow().is_empty());
}

#[test]
fn without_offsets_only_wait_confirms() {
    for replica in [PLACEHOLDER, OF_DRAGONFLY] {
        let mut timeline = Timeline::of(WITHOUT_OFFSETS);
        assert_eq!(timeline.required_after(0, &[replica]), 1);
        assert_eq!([0, 1].map(|count| timeline.confirmations(&[replica], count)), [0, 1]);
    }
}

#[test]
fn replica_that_wait_never_counts_costs_one_pause_and_joins_once_it_is_counted() {
    let mut timeline = Timeline::of(WITHOUT_OFFSETS);
    timeline.required_after(0, &[PLACEHOLDER]);
    timeline.wait = Some(WaitCount { asked: 1, confirmed: 0 });
    assert_eq!(timeline.required_after(1_000, &[PLACEHOLDER]), 1);
    assert_eq!(timeline.required_after(2_999, &[PLACEHOLDER]), 1);
    assert_eq!(timeline.required_after(3_000, &[PLACEHOLDER]), 0);
    assert_eq!(timeline.required_after(60_000, &[PLACEHOLDER]), 0);
    assert_eq!(Timeline::announced_by(&timeline).required_after(60_000, &[PLACEHOLDER]), 0);

    timeline.wait = Some(WaitCount { asked: 1, confirmed: 1 });
    assert_eq!(timeline.required_after(65_000, &[PLACEHOLDER]), 1);
}
