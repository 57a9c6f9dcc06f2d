"""Account balances in SQLite, updated idempotently and fenced against former owners."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

COORDINATOR = os.environ.get("COORDINATOR_URL", "http://127.0.0.1:8080")
REDIS = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379")
DATABASE = os.environ.get("DATABASE", "accounts.db")

SCHEMA = """
CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, cents INT, token INT NOT NULL);
CREATE TABLE IF NOT EXISTS events (account TEXT, id TEXT, applied INT, PRIMARY KEY (account, id));
"""


class Fenced(Exception):
    """A later owner of the account has written to it."""


@contextmanager
def transaction(*, write: bool = True) -> Iterator[sqlite3.Connection]:
    """Commits on success and rolls back on an exception."""
    with closing(sqlite3.connect(DATABASE, timeout=30, isolation_level=None)) as db:
        db.executescript(SCHEMA)
        with db:
            db.execute("BEGIN IMMEDIATE" if write else "BEGIN")
            yield db


def balance(db: sqlite3.Connection, account: str) -> int:
    row = db.execute("SELECT cents FROM balances WHERE account = ?", (account,)).fetchone()
    return int(row[0]) if row else 0


def apply(
    db: sqlite3.Connection, account: str, event_id: str, cents: int, token: int | None
) -> None:
    """Applies an event once. A withdrawal is declined if it would overdraw the account."""
    before = balance(db, account)
    is_covered = before + cents >= 0
    event = account, event_id, is_covered
    is_new = db.execute("INSERT OR IGNORE INTO events VALUES (?, ?, ?)", event).rowcount
    after = before + cents if is_new and is_covered else before
    written = db.execute(
        "INSERT INTO balances VALUES (:account, :cents, :token) ON CONFLICT (account)"
        " DO UPDATE SET cents = :cents, token = :token WHERE token <= :token",
        {"account": account, "cents": after, "token": token},
    )
    if written.rowcount == 0:
        raise Fenced(f"token {token} of account {account} is out of date")
