"""Account balances in SQLite, updated idempotently and fenced against previous shard owners."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

COORDINATOR = os.environ.get("COORDINATOR_URL", "http://127.0.0.1:8080")
REDIS = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379")
DATABASE = os.environ.get("DATABASE", "accounts.db")

SCHEMA = """
CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, cents INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS events (account TEXT, id TEXT, applied INT, PRIMARY KEY (account, id));
CREATE TABLE IF NOT EXISTS fences (shard INTEGER PRIMARY KEY, token INTEGER NOT NULL);
"""


class Fenced(Exception):
    """A later owner of the shard has written to the database."""


@contextmanager
def transaction(*, write: bool = True) -> Iterator[sqlite3.Connection]:
    """Commits on success and rolls back on an exception."""
    with closing(sqlite3.connect(DATABASE, timeout=30, isolation_level=None)) as db:
        db.executescript(SCHEMA)
        with db:
            db.execute("BEGIN IMMEDIATE" if write else "BEGIN")
            yield db


def fence(db: sqlite3.Connection, shard: int, token: int | None) -> None:
    """Records the shard's fencing token, or raises `Fenced` if a higher one is stored."""
    cursor = db.execute(
        "INSERT INTO fences VALUES (?, ?) ON CONFLICT (shard)"
        " DO UPDATE SET token = excluded.token WHERE token <= excluded.token",
        (shard, token),
    )
    if cursor.rowcount == 0:
        raise Fenced(f"token {token} of shard {shard} is out of date")


def balance(db: sqlite3.Connection, account: str) -> int:
    row = db.execute("SELECT cents FROM balances WHERE account = ?", (account,)).fetchone()
    return int(row[0]) if row else 0


def apply(db: sqlite3.Connection, account: str, event_id: str, cents: int) -> None:
    """Applies an event once. A withdrawal is declined if it would overdraw the account."""
    total = balance(db, account) + cents
    event = account, event_id, total >= 0
    is_new = db.execute("INSERT OR IGNORE INTO events VALUES (?, ?, ?)", event).rowcount
    if is_new and total >= 0:
        db.execute("INSERT OR REPLACE INTO balances VALUES (?, ?)", (account, total))
