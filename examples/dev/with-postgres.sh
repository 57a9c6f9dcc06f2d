#!/usr/bin/env bash
# Runs a command beside a throwaway PostgreSQL with the tables of the example in the current directory.
# It is not for production.
#
# Usage: with-postgres.sh COMMAND [ARGUMENTS]
#
# The command gets DATABASE_URL, and the same settings in PGHOST, PGPORT, PGDATABASE, PGUSER and PGPASSWORD.
set -euo pipefail

fail() {
  echo "error: $1" >&2
  exit 1
}

[ $# -gt 0 ] || fail "usage: with-postgres.sh COMMAND [ARGUMENTS]"
# Debian and Ubuntu keep the server's programs off PATH.
for programs in /usr/lib/postgresql/*/bin; do PATH=$PATH:$programs; done
command -v pg_ctl >/dev/null || fail "cannot find pg_ctl; install postgresql with apt or brew"
command -v rsc >/dev/null || fail "cannot find rsc on PATH"

# Inherited settings could lead to another database.
unset "${!PG@}"
PGPASSWORD=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
export PGHOST=127.0.0.1 PGDATABASE=postgres PGUSER=postgres PGPASSWORD

directory=$(mktemp -d /tmp/postgres-XXXXXX)
echo "$PGPASSWORD" >"$directory/password"
mkfifo "$directory/in-use"
pg_ctl=(pg_ctl --silent --pgdata data)
if [ "$(id -u)" = 0 ]; then
  # PostgreSQL refuses to run as root.
  chown -R 65534:65534 "$directory"
  pg_ctl=(setpriv --reuid 65534 --regid 65534 --clear-groups "${pg_ctl[@]}")
fi

# The server must not inherit the pipe that keeps it running.
control() (cd "$directory" && "${pg_ctl[@]}" "$@" >&2 9>&-)

# The command inherits the pipe, which closes when it ends, even by `kill -9`. With `set -m`, the job that
# waits for this has its own process group, and so survives Ctrl-C.
set -m
(
  read -r || true
  control stop --mode immediate || true
  rm -rf "$directory"
) <"$directory/in-use" >/dev/null 2>&1 &
set +m
exec 9>"$directory/in-use"

start_on_free_port() {
  for _ in 1 2 3 4 5; do
    export PGPORT=$((20000 + RANDOM % 10000))
    control start --log log -o "-h $PGHOST -k '' -c fsync=off" 2>/dev/null && return
  done
  fail "failed to start PostgreSQL: $(tail -n 5 "$directory/log")"
}

control init -o "-U $PGUSER -A scram-sha-256 --pwfile password -E UTF8 --no-locale --no-sync"
start_on_free_port
export DATABASE_URL=postgresql://$PGUSER:$PGPASSWORD@$PGHOST:$PGPORT/$PGDATABASE

if [ -f manage.py ]; then
  python manage.py migrate --verbosity 0 >&2
else
  rsc relay --print-schema | cat - schema.sql | psql --quiet --no-psqlrc --set ON_ERROR_STOP=1 >&2
fi
exec "$@"
