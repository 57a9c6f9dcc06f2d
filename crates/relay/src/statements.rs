//! The text of the relay's SQL statements.
//!
//! An outbox is nearly always empty when it is analyzed, so the planner expects few rows just when there is
//! a backlog. It would then sort or scan the whole backlog for each batch. The statements therefore hide
//! limits and arrays from it in subqueries, and conditions in `IS TRUE`. That makes it choose the intended
//! index whatever the statistics say.

use rsc_protocol::outbox::{MAX_MARKER, NUMBERS_PER_READ};
use tokio_postgres::types::Type;

/// The most rows in one read of the walk.
pub(crate) const WALK_ROWS: i64 = 5_000;
/// The most rows that one statement restores, prunes, or moves because they are due.
pub(crate) const CHUNK_ROWS: i64 = 1_000;
/// How many of the table's newest rows are searched for those of one stream.
const NEWEST_SEARCHED: i64 = 10_000;
/// How many of a stream's newest rows have their keys read.
const NEWEST_ROWS: i64 = 500;
/// How many older rows of each of those keys are read too, because they must be published first.
const OLDER_ROWS_PER_KEY: i64 = 10;
/// A read counts each row as this much larger than its texts, so that tiny rows are limited too.
const ROW_OVERHEAD_BYTES: i64 = 100;

/// `current_timestamp` is a statement's start, so one that has waited for a lock would store an expired lease.
const EXPIRY: &str = "clock_timestamp() + interval '5 seconds'";
const IS_OWN_LEASE: &str = "stream = $1 AND owner = $2 AND number = $3";
const EVENT_COLUMNS: &str = "event_id, stream, event_key, data, headers";
const LEASE_COLUMNS: &str = "outbox_id, number, marks::text";
/// The encoding in which texts are read as bytes. Reading them as text would let one invalid row of a
/// `SQL_ASCII` database fail the whole statement.
const ENCODING: &str =
    "(SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name)";

pub(crate) struct Statement {
    pub(crate) text: String,
    pub(crate) parameter_types: Vec<Type>,
}

impl Statement {
    /// Returns a statement that has the server check this one's tables, columns and privileges.
    pub(crate) fn explain(&self) -> String {
        let mut parts: Vec<String> = self.text.split('"').map(str::to_owned).collect();
        // Every other part is a quoted name, which may contain `$1`.
        for part in parts.iter_mut().step_by(2) {
            for (index, kind) in self.parameter_types.iter().enumerate().rev() {
                *part = part.replace(&format!("${}", index + 1), &format!("NULL::{}", kind.name()));
            }
        }
        format!("EXPLAIN {}", parts.join("\""))
    }
}

/// A statement that usually has nothing to do. Even then it would fire the tables' statement triggers, and
/// appear in logs of writes, so it runs only if `look` returns a row.
pub(crate) struct Chore {
    pub(crate) look: Statement,
    pub(crate) work: Statement,
}

/// The quoted names of the tables.
pub(crate) struct TableNames {
    pub(crate) outbox: String,
    pub(crate) lease: String,
    pub(crate) sent: String,
    pub(crate) scheduled: String,
}

/// Except for `oldest_row`, each statement takes the stream as `$1`. Those that need the lease take its
/// owner and number next.
pub(crate) struct Statements {
    pub(crate) tables: TableNames,
    pub(crate) look: Statement,
    pub(crate) take_lease: Statement,
    pub(crate) renew_lease: Statement,
    pub(crate) release_lease: Statement,
    pub(crate) look_at_lease: Statement,
    pub(crate) read_walk: Statement,
    pub(crate) read_newest: Statement,
    pub(crate) record_by_place: Statement,
    pub(crate) record_by_id: Statement,
    pub(crate) find_kept: Statement,
    pub(crate) restore: Statement,
    pub(crate) prune: Chore,
    pub(crate) move_scheduled: Chore,
    pub(crate) move_deferred: Chore,
    pub(crate) oldest_row: Statement,
}

impl Statements {
    /// `sequence` is the quoted name of the sequence of the outbox's IDs.
    pub(crate) fn new(tables: TableNames, sequence: &str) -> Self {
        let TableNames { outbox, lease, sent, scheduled } = &tables;
        let is_same_row = "outbox.id = sent.id AND outbox.event_id = sent.event_id";
        Statements {
            look: for_stream(
                format!("SELECT FROM {outbox} WHERE stream = $1 ORDER BY event_key, id LIMIT 1"),
                &[],
            ),
            take_lease: tables.take_lease(),
            renew_lease: with_lease(tables.fence(""), &[]),
            // The column may round up, as Prisma's `timestamp(3)` does. The number fences a late renewal.
            release_lease: for_stream(
                format!(
                    "UPDATE {lease}
                     SET expires_at = current_timestamp - interval '1 second', number = number + 1
                     WHERE stream = $1 AND owner = $2"
                ),
                &[Type::UUID],
            ),
            look_at_lease: for_stream(
                format!("SELECT {LEASE_COLUMNS}, current_timestamp FROM {lease} WHERE stream = $1"),
                &[],
            ),
            read_walk: tables.read_walk(sequence),
            read_newest: tables.read_newest(sequence),
            record_by_place: tables.record(&format!("outbox.ctid = sent.place AND ({is_same_row}) IS TRUE")),
            record_by_id: tables.record(is_same_row),
            find_kept: for_stream(
                format!(
                    "SELECT FROM {outbox} AS outbox, unnest((SELECT $2), (SELECT $3)) AS sent (id, event_id)
                     WHERE {is_same_row} AND (stream = $1) IS TRUE"
                ),
                &[Type::INT8_ARRAY, Type::UUID_ARRAY],
            ),
            restore: tables.restore(),
            prune: tables.prune(),
            move_scheduled: tables.move_due(scheduled, "due_at <= current_timestamp", "due_at, id"),
            move_deferred: tables.move_due(sent, "mark < 0", "mark, id"),
            oldest_row: tables.oldest_row(),
            tables,
        }
    }

    /// Returns statements that together use every table, column and privilege.
    pub(crate) fn to_check(&self) -> [&Statement; 6] {
        [
            &self.take_lease,
            &self.read_walk,
            &self.record_by_id,
            &self.restore,
            &self.move_scheduled.work,
            &self.move_deferred.work,
        ]
    }
}

impl TableNames {
    pub(crate) fn new(schema: Option<&str>) -> Self {
        let prefix = schema.map(|name| format!("\"{}\".", name.replace('"', "\"\""))).unwrap_or_default();
        TableNames {
            outbox: format!("{prefix}outbox"),
            lease: format!("{prefix}outbox_lease"),
            sent: format!("{prefix}outbox_sent"),
            scheduled: format!("{prefix}outbox_scheduled"),
        }
    }

    pub(crate) fn all(&self) -> [&str; 4] {
        [&self.outbox, &self.lease, &self.sent, &self.scheduled]
    }

    /// Takes the owner and the floor. The clock keeps the numbers rising if the database loses writes.
    fn take_lease(&self) -> Statement {
        let lease = &self.lease;
        let lowest_number = "greatest((extract(epoch FROM current_timestamp) * 1000000)::bigint, $3 + 1)";
        // `ON CONFLICT DO UPDATE` would lock the row, which is a write, even if another relay has the lease.
        let text = format!(
            "WITH taken AS (
                 UPDATE {lease}
                 SET owner = $2, expires_at = {EXPIRY},
                     number = greatest(number + {NUMBERS_PER_READ}, {lowest_number})
                 WHERE stream = $1 AND (owner = $2 OR expires_at <= current_timestamp)
                 RETURNING {LEASE_COLUMNS}
             ), created AS (
                 INSERT INTO {lease} (stream, owner, expires_at, number)
                 SELECT $1, $2, {EXPIRY}, {lowest_number}
                 WHERE NOT EXISTS (SELECT FROM {lease} WHERE stream = $1)
                 ON CONFLICT DO NOTHING
                 RETURNING {LEASE_COLUMNS}
             )
             SELECT * FROM taken UNION ALL SELECT * FROM created"
        );
        for_stream(text, &[Type::UUID, Type::INT8])
    }

    /// Renews and locks the lease, and returns a row, unless it is fenced.
    fn fence(&self, more_assignments: &str) -> String {
        let lease = &self.lease;
        format!("UPDATE {lease} SET expires_at = {EXPIRY}{more_assignments} WHERE {IS_OWN_LEASE} RETURNING 1")
    }

    /// Takes the limit of bytes, the limit of rows, and the key after which the read starts.
    fn read_walk(&self, sequence: &str) -> Statement {
        let outbox = &self.outbox;
        // Without `COLLATE`, the function's result would be compared in the collation "C".
        let after_key = format!("(SELECT convert_from($6, {ENCODING}) COLLATE \"default\")");
        let rows = format!(
            "SELECT ctid AS place, id, {EVENT_COLUMNS} FROM {outbox}
             WHERE stream = $1 AND ($6 IS NULL OR event_key > {after_key})"
        );
        let rows = first_rows(&rows, "event_key, id", "$5", WALK_ROWS);
        with_lease(self.read(&rows, "event_key, id", sequence), &[Type::INT8, Type::INT8, Type::BYTEA])
    }

    /// Takes the limit of bytes. Reads the first rows of the keys that have the newest rows.
    fn read_newest(&self, sequence: &str) -> Statement {
        let outbox = &self.outbox;
        let all_rows = format!("SELECT id, stream, event_key FROM {outbox}");
        let newest = first_rows(&all_rows, "id DESC", &NEWEST_SEARCHED.to_string(), NEWEST_SEARCHED);
        // With `=`, the planner may take the primary key for the order, and search it for each key.
        let rows_of_key = format!(
            "SELECT ctid AS place, id, {EVENT_COLUMNS} FROM {outbox}
             WHERE stream = $1 AND event_key BETWEEN keys.event_key AND keys.event_key"
        );
        let rows_of_key = first_rows(&rows_of_key, "event_key, id", "keys.row_limit", CHUNK_ROWS);
        let rows = format!(
            "SELECT keys.newest_id, rows_of_key.* FROM (
                 SELECT event_key, max(id) AS newest_id, count(*) + {OLDER_ROWS_PER_KEY} AS row_limit
                 FROM (SELECT * FROM ({newest}) AS newest WHERE stream = $1 LIMIT {NEWEST_ROWS}) AS of_stream
                 GROUP BY event_key ORDER BY newest_id DESC
             ) AS keys, LATERAL ({rows_of_key}) AS rows_of_key
             LIMIT {CHUNK_ROWS}"
        );
        with_lease(self.read(&rows, "newest_id DESC, id", sequence), &[Type::INT8])
    }

    /// Returns `rows` in this `order`, up to the one that reaches `$4` bytes.
    fn read(&self, rows: &str, order: &str, sequence: &str) -> String {
        let TableNames { outbox, lease, .. } = self;
        // `octet_length` does not load a large value.
        format!(
            "SELECT place::text, id, event_id, convert_to(event_key, {ENCODING}),
                 convert_to(data, {ENCODING}), convert_to(headers::text, {ENCODING}), total_bytes,
                 (
                     SELECT id FROM {outbox}
                     WHERE id > (SELECT last_value - (NOT is_called)::int FROM {sequence})
                     ORDER BY id LIMIT 1
                 ) AS id_above_sequence
             FROM (
                 SELECT *, sum(bytes) OVER (ORDER BY {order} ROWS UNBOUNDED PRECEDING) AS total_bytes
                 FROM (
                     SELECT *, {ROW_OVERHEAD_BYTES} + octet_length(event_key)
                         + coalesce(octet_length(data), 0) + coalesce(octet_length(headers::text), 0) AS bytes
                     FROM ({rows}) AS candidates
                 ) AS sized
             ) AS measured
             WHERE total_bytes - bytes < $4 AND EXISTS (SELECT FROM {lease} WHERE {IS_OWN_LEASE})
             ORDER BY {order}"
        )
    }

    /// Takes the marks, and the rows' places, IDs, event IDs and shards. Returns how many rows it has
    /// moved, or no row if it is fenced.
    fn record(&self, is_sent_row: &str) -> Statement {
        let TableNames { outbox, sent, .. } = self;
        let fence = self.fence(", marks = $4::jsonb");
        let text = format!(
            "WITH fence AS ({fence}), moved AS (
                 DELETE FROM {outbox} AS outbox
                 USING unnest((SELECT $5)::tid[], (SELECT $6), (SELECT $7), (SELECT $8))
                     AS sent (place, id, event_id, shard)
                 WHERE {is_sent_row} AND EXISTS (SELECT FROM fence)
                 RETURNING outbox.*, sent.shard AS sent_shard
             ), kept AS (
                 INSERT INTO {sent} (id, {EVENT_COLUMNS}, created_at, shard, mark)
                 SELECT id, {EVENT_COLUMNS}, created_at, sent_shard,
                     ((SELECT $4::jsonb) ->> sent_shard::text)::bigint
                 FROM moved
                 RETURNING 1
             )
             SELECT (SELECT count(*) FROM kept) FROM fence"
        );
        with_lease(
            text,
            &[Type::TEXT, Type::TEXT_ARRAY, Type::INT8_ARRAY, Type::UUID_ARRAY, Type::INT4_ARRAY],
        )
    }

    /// Takes the markers, the first mark, the limit, the lock timeout, and whether to insert at all.
    /// Returns the number of rows and the mark at which to go on, or no row if it is fenced. The mark is null
    /// only if nothing is left. It stays where it was if another transaction has changed a selected row.
    ///
    /// A row whose `event_id` or `id` is in the outbox is *deferred*: it stays, with a negative mark.
    fn restore(&self) -> Statement {
        let TableNames { outbox, sent, .. } = self;
        let fence = self.fence("");
        let is_lost = "stream = $1 AND mark >= $5 AND mark > ((SELECT $4::jsonb) ->> shard::text)::bigint";
        let rows = format!(
            "SELECT ctid AS place, mark, id FROM {sent}
             WHERE {is_lost} AND (SELECT set_config('lock_timeout', $7, true) FROM fence) IS NOT NULL"
        );
        let selected = first_rows(&rows, "mark, id", "$6", CHUNK_ROWS);
        let lost = delete_chunk(sent, "SELECT place FROM selected", is_lost);
        let text = format!(
            "WITH fence AS ({fence}), selected AS ({selected}), lost AS ({lost} RETURNING *), restored AS (
                 INSERT INTO {outbox} (id, {EVENT_COLUMNS}, created_at) OVERRIDING SYSTEM VALUE
                 SELECT id, {EVENT_COLUMNS}, created_at FROM lost WHERE $8 ORDER BY id
                 ON CONFLICT DO NOTHING
                 RETURNING id, event_id
             ), deferred AS (
                 INSERT INTO {sent} (id, {EVENT_COLUMNS}, created_at, shard, mark)
                 SELECT id, {EVENT_COLUMNS}, created_at, shard, mark - {MAX_MARKER} FROM lost
                 WHERE ((id, event_id) IN (SELECT id, event_id FROM restored)) IS NOT TRUE
             )
             SELECT deleted.count,
                 CASE WHEN deleted.count < (SELECT count(*) FROM selected) THEN $5 ELSE deleted.last_mark END
             FROM fence, (SELECT count(*), max(mark) AS last_mark FROM lost) AS deleted"
        );
        with_lease(text, &[Type::TEXT, Type::INT8, Type::INT8, Type::TEXT, Type::BOOL])
    }

    /// Takes the time before which rows have expired, and returns how many it has deleted.
    fn prune(&self) -> Chore {
        let sent = &self.sent;
        let is_sent = "stream = $1 AND mark >= 0";
        let expired_if = |condition: &str| {
            let rows = format!(
                "SELECT ctid AS place, mark, id, sent_at FROM {sent} WHERE {is_sent} AND {condition}"
            );
            let oldest = first_rows(&rows, "mark, id", &CHUNK_ROWS.to_string(), CHUNK_ROWS);
            format!("SELECT place FROM ({oldest}) AS oldest WHERE sent_at < $2")
        };
        let look = format!("SELECT FROM ({}) AS expired LIMIT 1", expired_if("true"));
        let expired = expired_if(&self.take_turn("prune"));
        let pruned = delete_chunk(sent, &expired, &format!("{is_sent} AND sent_at < $2"));
        let work = format!("WITH pruned AS ({pruned} RETURNING 1) SELECT count(*) FROM pruned");
        Chore { look: for_stream(look, &[Type::TIMESTAMPTZ]), work: for_stream(work, &[Type::TIMESTAMPTZ]) }
    }

    /// Both statements take the event IDs to skip. The look returns that of the first row to move. The work also
    /// takes the limit, and returns how many rows it has moved.
    fn move_due(&self, source: &str, is_due: &str, order: &str) -> Chore {
        let outbox = &self.outbox;
        let is_due = format!("stream = $1 AND {is_due}");
        let turn = self.take_turn("move");
        let first_due = |limit: &str| {
            format!(
                "SELECT * FROM (
                     SELECT ctid AS place, event_id FROM {source} AS source
                     WHERE {is_due} AND {turn} AND (event_id <> ALL((SELECT $2)::uuid[])) IS TRUE
                         AND (SELECT 1 FROM {outbox} WHERE event_id = source.event_id) IS NULL
                     ORDER BY {order} LIMIT (SELECT {limit}) FOR UPDATE SKIP LOCKED
                 ) AS locked LIMIT {CHUNK_ROWS}"
            )
        };
        let due = delete_chunk(source, &first_due("$3"), &is_due);
        let work = format!(
            "WITH due AS ({due} RETURNING *), moved AS (
                 INSERT INTO {outbox} ({EVENT_COLUMNS}) SELECT {EVENT_COLUMNS} FROM due ORDER BY {order}
             )
             SELECT count(*) FROM due"
        );
        let look = format!("SELECT event_id FROM ({}) AS first_due", first_due("1"));
        Chore {
            look: for_stream(look, &[Type::UUID_ARRAY]),
            work: for_stream(work, &[Type::UUID_ARRAY, Type::INT8]),
        }
    }

    /// Returns a condition that is false while another relay does this `job` for the stream. It also makes the
    /// statement fail rather than wait for an application's transaction. Both end with the statement.
    fn take_turn(&self, job: &str) -> String {
        // Another schema can have a stream of the same name.
        let table_id = format!("pg_typeof(NULL::{})::oid::bigint", self.outbox);
        format!(
            "(SELECT pg_try_advisory_xact_lock(hashtextextended('rsc relay {job} ' || $1, {table_id}))
                 AND set_config('lock_timeout', '25ms', true) IS NOT NULL)"
        )
    }

    /// Returns the stream and the age of the row that has waited longest, in the outbox or since it is due.
    ///
    /// `created_at` has no index, but rises with `id`. The recursion visits one scheduled row of each stream.
    fn oldest_row(&self) -> Statement {
        let TableNames { outbox, scheduled, .. } = self;
        let first_ids = first_rows(&format!("SELECT id, stream, created_at FROM {outbox}"), "id", "100", 100);
        let text = format!(
            "WITH RECURSIVE next_due AS (
                 (SELECT stream, due_at, created_at FROM {scheduled} ORDER BY stream, due_at LIMIT 1)
                 UNION ALL
                 SELECT following.* FROM next_due, LATERAL (
                     SELECT stream, due_at, created_at FROM {scheduled} WHERE stream > next_due.stream
                     ORDER BY stream, due_at LIMIT 1
                 ) AS following
             )
             SELECT convert_to(stream, {ENCODING}), (extract(epoch FROM current_timestamp) - since)::float8
             FROM (
                 SELECT stream, extract(epoch FROM created_at) AS since FROM ({first_ids}) AS first_ids
                 UNION ALL
                 SELECT stream, extract(epoch FROM greatest(due_at, created_at)) FROM next_due
                 WHERE due_at <= current_timestamp
             ) AS waiting
             ORDER BY since LIMIT 1"
        );
        Statement { text, parameter_types: Vec::new() }
    }
}

fn for_stream(text: String, more_types: &[Type]) -> Statement {
    Statement { text, parameter_types: [&[Type::TEXT], more_types].concat() }
}

fn with_lease(text: String, more_types: &[Type]) -> Statement {
    for_stream(text, &[&[Type::UUID, Type::INT8], more_types].concat())
}

/// Limits `rows` to the first ones in the `order` of an index.
///
/// With an unknown limit, the planner prefers the plan that returns its first rows soonest. The second
/// limit keeps the estimated cost below that at which PostgreSQL compiles a statement.
fn first_rows(rows: &str, order: &str, limit: &str, max_limit: i64) -> String {
    format!(
        "SELECT * FROM ({rows} ORDER BY {order} LIMIT (SELECT {limit})) AS first_rows
         ORDER BY {order} LIMIT {max_limit}"
    )
}

/// Deletes the rows at the places in `chunk`. It repeats their `condition`, because a place is not unique
/// in a partitioned table.
fn delete_chunk(table: &str, chunk: &str, condition: &str) -> String {
    format!(
        "DELETE FROM {table} WHERE ctid = ANY(ARRAY(SELECT place FROM ({chunk}) AS chunk))
             AND ({condition}) IS TRUE"
    )
}
