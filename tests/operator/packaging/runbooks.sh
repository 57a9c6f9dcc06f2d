#!/usr/bin/env bash
# Runs the commands of a runbook on a deployment without Redis TLS, in database 1.
# Usage: HOME=EMPTY_DIRECTORY runbooks.sh move|copy_keys|erase_customer REDIS_PORT NEW_REDIS_PORT COORDINATOR_PORT
# shellcheck disable=SC1091,SC2034,SC2329 # The runbooks' commands use these variables and functions.
set -eu
OLD_PORT=$2
NEW_PORT=$3
coordinator_port=$4

. tests/operator/packaging/support.sh
runbooks=$PWD/docs/runbooks
cd ~

# Runs shell block number $2 of the runbook $1.
block() {
  local commands
  commands=$(awk -v wanted="$2" '/^```/ { inside = /sh$/ && ++count == wanted; next } inside' "$runbooks/$1.md")
  [ -n "$commands" ] || fail "$1 has no block $2"
  eval "$commands"
}

start_redis() {
  mkdir -p "$1"
  redis-server rsc/redis.conf --port "$1" --dir "$1" --repl-diskless-sync-delay 0 >>"$1/log" &
  eventually PONG redis-cli -u "$(admin_url "$1")" PING
}

admin_url() {
  echo "redis://admin:$(cat rsc/redis-admin.password)@127.0.0.1:$1/1"
}

start_coordinator() {
  rsc serve --config rsc/rsc.toml 2>>coordinator.log &
  coordinator=$!
  eventually '^ready' rsc config probe --config rsc/rsc.toml
}

# Replaces the shell with a command of the application, so that a signal reaches it.
app() {
  set -a
  . rsc/app.env
  exec rsc "$@"
}

stop() {
  kill "$@"
  wait "$@" || true
}

# Prints the shard and ID of each message in these logs.
messages() {
  grep -hEo '"shard":[0-9]+|"id":"[0-9-]+"|^\{' "$@" | tr -d '\n' | tr '{' '\n' | grep '"id"' | sort -u
}

move() {
  OLD=$(admin_url "$OLD_PORT") NEW=$(admin_url "$NEW_PORT") OLD_IP=127.0.0.1 NEW_IP=127.0.0.1 PASSWORD=secret
  start_redis "$NEW_PORT"
  app consume orders billing --discard --log handled &
  consumer=$!
  app produce orders --count 1000000 --rate 200 --publish-timeout 1s --log published &
  producer=$!
  eventually '"handled"' cat handled

  block redis-move 1
  stop "$consumer"
  block redis-move 2
  sed -i.old "s/:$OLD_PORT/:$NEW_PORT/" rsc/rsc.toml rsc/app.env
  stop "$coordinator"
  start_coordinator
  app consume orders billing --discard --log handled-later &
  stop "$producer"
  (app produce orders --count 100 --log published-later)
  block redis-move 3

  count_unhandled() { comm -23 <(messages published published-later) <(messages handled handled-later) | wc -l; }
  eventually '^ *0$' count_unhandled
  [ "$(messages published | wc -l)" -gt 0 ] || fail "nothing was published to the old server"
  ! grep -E 'LeaseExpired|correction|deployment' coordinator.log || fail "the move was not seamless"
}

copy_keys() {
  OLD=$(admin_url "$OLD_PORT") NEW=$(admin_url "$NEW_PORT") STREAMS=orders
  start_redis "$NEW_PORT"
  (app produce orders --count 20 --log published)
  (app consume orders billing --discard --count 10 --log handled)
  # This producer is overlooked, and goes on with its cached routing.
  mkfifo lines
  app produce orders --publish-timeout 1s --log published-late <lines >overlooked.log 2>&1 &
  overlooked=$!
  exec 3>lines
  has_published() { [ "$(messages published-late | wc -l)" -eq "$1" ] && echo yes; }
  printf 'alice\tbefore the copy\n' >&3
  eventually '^yes$' has_published 1
  stop "$coordinator"
  # Without this key, a relay would send removed entries again.
  outbox_marker='orders:receipt:outbox:{orders:0}:0123456789abcdef0123456789abcdef'
  redis-cli -u "$OLD" --no-auth-warning SET "$outbox_marker" 7

  block redis-move 4 >copied
  ! grep -vx OK copied || fail "a key was not copied"
  expect '^7$' new GET "$outbox_marker"
  printf 'alice\tafter the copy\n' >&3
  eventually '^yes$' has_published 2

  block redis-move 5 >changed
  printf 'alice\tafter the last step\n' >&3
  exec 3>&-
  ! wait "$overlooked" || fail "the old server has accepted a publish"
  expect 'the shard does not exist' cat overlooked.log

  expect '^changed since the copy: orders:[0-9]$' cat changed
  key=$(sed 's/.* //' changed)
  new DEL "$key"
  copy "moved:$key" "$key"
  sed -i.old "s/:$OLD_PORT/:$NEW_PORT/" rsc/rsc.toml rsc/app.env
  start_coordinator
  app consume orders billing --discard --log handled-later &
  count_unhandled() { comm -23 <(messages published published-late) <(messages handled handled-later) | wc -l; }
  eventually '^ *0$' count_unhandled
  [ -z "$(comm -12 <(messages handled) <(messages handled-later))" ] || fail "the group has lost its position"
  rsc doctor --config rsc/rsc.toml
}

erase_customer() {
  KEY=customer-7 REDIS=$(admin_url "$OLD_PORT")
  publish() {
    printf '%s\tprivate\nkey-1\tpublic\nkey-2\tpublic\n%s\tprivate\n' "$KEY" "$KEY" | (app produce orders)
  }
  # The key's messages are first and last in their shard, and in both layouts. They are pending in
  # billing, unread in stopped, and dead letters of a deleted group.
  rsc create orders stopped
  rsc create orders former
  publish
  app consume orders former --discard --max-deliveries 1 --fail-key "$KEY" &
  eventually '^2$' redis-cli -u "$REDIS" --no-auth-warning XLEN orders:former:dlq
  stop $!
  rsc delete orders former --from-redis --reason test --yes
  expect '^$' redis-cli -u "$REDIS" --no-auth-warning KEYS '*:former:mailbox'
  app consume orders billing --discard --fail-key "$KEY" &
  eventually "$KEY.*FAILING|FAILING.*$KEY" rsc pending orders billing
  rsc scale orders 1 --reason test --yes
  publish

  expect '^erased 4 messages and 2 dead letters' rsc erase orders --key "$KEY" --reason test
  expect 'nothing matches' rsc erase orders --key "$KEY" --reason test

  # Both groups finish the other keys, and then the resize.
  (app consume orders stopped --discard --count 4)
  for group in billing stopped; do
    eventually "$group.*COMPLETED" rsc migrations orders
    eventually '"lag": ?0' rsc lag orders "$group" --output json
    ! prints '"(ERROR|WARNING)"' rsc lag orders "$group" --output json || fail "$output"
  done
  expect 'ok +shards' rsc doctor --config rsc/rsc.toml

  block erase-customer 2
  grep -rq key-1 "$OLD_PORT" || fail "the append-only file has no messages"
  ! grep -rlE "$KEY|private" "$OLD_PORT" coordinator.log || fail "the key is still stored"
}

export RSC_LAG__SAMPLE_INTERVAL=1s RSC_PRODUCER__ROUTING_CACHE_TTL=2s RSC_PRODUCER__PUBLISH_MARGIN=1s
# The overlooked producer's routing must outlast its coordinator.
[ "$1" != copy_keys ] || RSC_PRODUCER__ROUTING_CACHE_TTL=2m
rsc init rsc --stream orders --redis-url "redis://127.0.0.1:$OLD_PORT/1" \
  --coordinator "https://localhost:$coordinator_port"
start_redis "$OLD_PORT"
start_coordinator
set -a
. rsc/operator.env
set +a
rsc create orders billing --shards 4
"$1"
