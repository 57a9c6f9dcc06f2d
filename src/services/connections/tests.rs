use futures_util::FutureExt;

use super::connection::{HEAD_TIMEOUT, KEEP_ALIVE, RESPONSE_TIMEOUT};
use super::*;

fn is_closed(registration: &Registration) -> bool {
    registration.connection.closed().now_or_never().is_some()
}

#[test]
fn each_stage_has_its_own_time_limit() {
    let table = ConnectionTable::new(100);
    let [silent, idle, unread, streaming] = std::array::from_fn(|_| table.admit(false));
    drop(idle.connection.start_request());
    let _unread = unread.connection.start_request();
    unread.connection.record_blocked_write();
    let _streaming = streaming.connection.start_request();
    streaming.connection.record_blocked_write();
    streaming.connection.record_flush();
    let now = Instant::now();
    for (limit, expired) in [(HEAD_TIMEOUT, &silent), (RESPONSE_TIMEOUT, &unread), (KEEP_ALIVE, &idle)] {
        table.close_overdue(now + limit - Duration::from_secs(5));
        assert!(!is_closed(expired), "{limit:?}");
        table.close_overdue(now + limit);
        assert!(is_closed(expired), "{limit:?}");
    }
    assert!(!is_closed(&streaming));
}

#[test]
fn flood_displaces_only_its_own_pool() {
    let table = ConnectionTable::new(100_000);
    let member = table.admit(false);
    member.connection.protect();
    let request = member.connection.start_request();
    request.record_response(1 << 20);
    let flood: Vec<_> = (0..5_000).map(|_| table.admit(false)).collect();
    assert!(table.budget(Pool::General).bytes.load(Ordering::Relaxed) <= POOL_BYTES);
    assert!(is_closed(&flood[0]) && !is_closed(&flood[4_999]) && !is_closed(&member));
    drop((flood, member));
    for pool in [Pool::General, Pool::Protected] {
        assert_eq!(table.budget(pool).bytes.load(Ordering::Relaxed), 0, "{pool:?}");
        assert_eq!(table.budget(pool).evictions_pending.load(Ordering::Relaxed), 0, "{pool:?}");
    }
}

#[test]
fn wills_are_closed_before_heartbeat_connections() {
    let table = ConnectionTable::new(2);
    let member = table.admit(false);
    member.connection.protect();
    let will = table.admit(false);
    will.connection.hold_will();
    std::thread::sleep(Duration::from_millis(50));
    let _newcomer = table.admit(false);
    assert!(is_closed(&will) && !is_closed(&member));
}
