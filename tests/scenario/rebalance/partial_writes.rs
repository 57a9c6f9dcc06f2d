//! Large groups, whose changes are stored as deltas (protocol: "Redis storage", storage format 3).

use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, Status};
use rsc_testkit::{
    Api, Daemon, DaemonBuilder, Member, RedisServer, Tool, heartbeat_until_stable, wait_until,
};
use serde_json::json;

const MEMBERS: usize = 128;

fn daemon(redis: &RedisServer) -> DaemonBuilder {
    Daemon::redis(redis).long_lease()
}

/// Creates a group that is large enough for deltas. It has four shards, so that most joins and leaves move no shard.
async fn large_group(api: &Api) -> (GroupKey, Vec<Member>) {
    let group = api.create_stream("orders", 4).await;
    let mut members: Vec<Member> =
        (0..MEMBERS).map(|number| Member::new(api, &group, &format!("m{number:03}"))).collect();
    heartbeat_until_stable(api, &group, &mut members).await;
    (group, members)
}

/// Returns the hash fields that override the snapshot.
async fn delta_fields(redis: &RedisServer, group: &GroupKey) -> Vec<String> {
    let fields: Vec<String> = redis.command(&["HKEYS", &Keys::default().metadata(group)]).await;
    let mut found: Vec<_> =
        fields.into_iter().filter(|field| field == "group" || field.starts_with("member:")).collect();
    found.sort();
    found
}

mod long {
    use super::*;

    #[tokio::test]
    async fn coordinators_read_each_others_deltas() {
        let redis = RedisServer::start();
        let mut daemons = [daemon(&redis).start(), daemon(&redis).start()];
        let apis = daemons.each_ref().map(Daemon::api);
        let (group, mut members) = large_group(&apis[0]).await;
        let mut partial = 0;
        for round in 0..8 {
            let api = &apis[round % 2];
            let mut guest = Member::new(api, &group, &format!("guest{round}"));
            assert_eq!(guest.heartbeat().await.status, Status::Ok);
            partial += usize::from(!delta_fields(&redis, &group).await.is_empty());
            guest.connect_to(&apis[1 - round % 2]);
            assert_eq!(guest.heartbeat().await.status, Status::Ok, "the other coordinator sees the join");
            guest.leave().await;
            for member in &mut members {
                member.connect_to(api);
                assert_eq!(member.heartbeat().await.status, Status::Ok);
            }
            let views = [apis[0].group(&group).await, apis[1].group(&group).await];
            assert_eq!(views[0].metadata_version, views[1].metadata_version);
        }
        assert!(partial >= 4, "{partial} of 8 joins wrote a delta");
        daemons[0].kill();
        for member in &mut members {
            member.connect_to(&apis[1]);
        }
        let owned: Vec<_> = members.iter().map(|member| member.owned.clone()).collect();
        heartbeat_until_stable(&apis[1], &group, &mut members).await;
        assert_eq!(members.iter().map(|member| member.owned.clone()).collect::<Vec<_>>(), owned);
        assert_eq!(apis[1].checked_assignments(&group).await["holds"], json!([]));
    }

    #[tokio::test]
    async fn tools_handle_deltas() {
        let redis = RedisServer::start();
        let mut writes_partially = daemon(&redis).start();
        let api = writes_partially.api();
        let (group, _members) = large_group(&api).await;
        let mut guests = 0;
        wait_until("a delta is stored", async || {
            guests += 1;
            Member::new(&api, &group, &format!("guest{guests}")).heartbeat().await;
            !delta_fields(&redis, &group).await.is_empty()
        })
        .await;
        let before = api.group(&group).await;
        assert_eq!(redis.metadata_field(&group, "layoutVersion").await.as_deref(), Some("3"));
        let report = Tool::on(&redis).doctor().await;
        let problems: Vec<_> = report.problems().into_iter().filter(|id| *id != "persistence").collect();
        assert_eq!(problems, [""; 0], "{report:#?}");
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let file = file.to_str().unwrap();
        Tool::on(&redis).run(&["backup", file]).await.expect_success();

        writes_partially.terminate();
        writes_partially.wait_for_exit();
        assert_ne!(delta_fields(&redis, &group).await, [""; 0]);

        redis.command::<()>(&["DEL", &Keys::default().metadata(&group)]).await;
        Tool::on(&redis).run(&["restore", file]).await.expect_success();
        assert_eq!(delta_fields(&redis, &group).await, [""; 0]);
        assert_eq!(redis.metadata_field(&group, "layoutVersion").await.as_deref(), Some("2"));
        let snapshot = redis.snapshot(&group).await.unwrap();
        assert_eq!(snapshot["members"].as_object().unwrap().len(), MEMBERS + guests);
        assert_eq!(snapshot["groupEpoch"], before.group_epoch.0);
    }
}
