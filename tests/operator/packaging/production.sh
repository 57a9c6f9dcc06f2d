#!/usr/bin/env bash
# Runs the steps of docs/production.md on free ports, without containers, and checks the deployment.
# Usage: HOME=EMPTY_DIRECTORY production.sh REDIS_PORT FIRST_PORT SECOND_PORT STAGING_PORT
# shellcheck disable=SC1090,SC2016 # The guide's commands write the files. Backticks are Markdown.
set -eu
redis_port=$1
first_port=$2
second_port=$3
staging_port=$4

. tests/operator/packaging/support.sh

# Runs the shell blocks under the heading that starts with $1, in the guide or the page $2.
step() {
  local commands
  commands=$(sed -nE "/^##+ $1([. ]|\$)/,/^##/p" "docs/${2:-production.md}" | sed -n '/^```sh$/,/^```$/p' |
    sed -e '/^```/d' -e "s/:6380/:$redis_port/" \
      -e "s/:8443/:$first_port/" -e "s/:8444/:$second_port/" -e "s/:9443/:$staging_port/")
  [ -n "$commands" ] || fail "step $1 has no commands"
  eval "$commands"
}

# Runs a command with the environment file of $1.
as() (
  set -a
  . ~/rsc/"$1".env
  shift
  "$@"
)

redis() {
  redis-cli -h localhost -p "$redis_port" --tls --cacert ~/rsc/redis-ca.crt "$@"
}

admin() {
  REDISCLI_AUTH=$(cat ~/rsc/redis-admin.password) redis --user admin "$@"
}

# Runs a Redis command as the application with the environment file $1.
redis_as() (
  . "$1"
  shift
  REDISCLI_AUTH=$RSC_REDIS_PASSWORD redis --user "$RSC_REDIS_USERNAME" "$@"
)

get() {
  curl -sS --cacert ~/rsc/coordinator-ca.crt -w ' status %{http_code}' "https://localhost:$1" "${@:2}"
}

count_messages() {
  admin EVAL "local length = 0
    for shard = 0, 9 do length = length + redis.call('XLEN', 'order-events:' .. shard) end
    return length" 0
}

# Publishes $1 messages, and waits until they have been acknowledged and trimmed.
publish_and_drain() {
  as shop rsc produce order-events --count "$1"
  eventually '^0$' count_messages
}

# A consumer keeps its shards for a while without any coordinator, but needs one to get a shard back.
expect_new_grants() {
  as operator rsc pause order-events billing --reason test --yes
  eventually PAUSED as operator rsc describe order-events billing
  as operator rsc resume order-events billing --reason test --yes
  publish_and_drain 60
}

# Waits until both coordinators have noticed change number $1 of their users, and checks that SIGHUP
# reloads them again. An earlier login would count against the rate limit.
expect_reloads() {
  eventually "^$((4 * $1 - 2))\$" grep -c 'reloaded.*users' ~/coordinators.log
  kill -HUP "$(jobs -p %2)" "$second_coordinator"
  eventually "^$((4 * $1))\$" grep -c 'reloaded.*users' ~/coordinators.log
}

# The only change of configuration: retention runs every second instead of every ten.
export RSC_COORDINATION__INDEX_REFRESH_INTERVAL=1s

step 1
[ -z "$(find ~/rsc -type f ! -perm 600 ! -name '*.crt')" ] || fail "a secret is readable by others"
[ -n "$(find ~/rsc -prune -perm 700)" ] || fail "others can read the files of Redis"
before=$(cat ~/rsc/*.*)
expect 'already exists' step 1
[ "$before" = "$(cat ~/rsc/*.*)" ] || fail "a second rsc init changed a file"

step 'Start Redis' operations/setups.md
redis_server=$!
eventually PONG admin PING
expect NOAUTH redis PING
expect NOPERM redis_as ~/rsc/app.env HSET redis-stream:coord:probe field value
admin ACL LOG RESET

step 'Start the coordinators' operations/setups.md 2>~/coordinators.log
second_coordinator=$!
for port in "$first_port" "$second_port"; do
  eventually 'status 200' get "$port/readyz"
  expect 'status 401' get "$port/metrics"
  expect 'status 401' get "$port/coord/v1/streams/order-events/producer-routing"
  expect 'status 200' get "$port/metrics" --user "prometheus:$(cat ~/rsc/prometheus.password)"
done

expect '^ready' rsc config probe --config ~/rsc/rsc.toml
expect 'not ready' rsc config probe --config ~/rsc/rsc.toml --listen 127.0.0.1:1

expect 'error: 0, warning: 0, unknown: 0' step 3
expect 'is the default' as operator rsc retention order-events

set -a; . ~/rsc/app.env; set +a
expect 'denied|403|FORBIDDEN' rsc create payment-events
# The password is not sent to a URL that RSC_COORDINATOR does not list.
expect 'rsc login' env RSC_COORDINATOR=https://elsewhere rsc lag order-events billing \
  --coordinator "https://localhost:$first_port" --coordinator-ca-file "$RSC_COORDINATOR_CA_FILE"
# A flag overrides RSC_USER.
expect 'token .*rejected' rsc groups --token wrong

# From here on, the publisher and the consumer have narrow accounts.
expect 'updated and saved' rsc init ~/rsc --stream order-events --app shop --publish-only
expect_reloads 1
expect 'updated and saved' rsc init ~/rsc --stream order-events --app billing --consume-as billing
expect_reloads 2
set -a; . ~/rsc/billing.env; set +a
rsc consume order-events billing --discard --retry-for 1s --fail-key bad &
printf 'bad\tinvoice\n' | as shop rsc produce order-events
eventually '^1 dead letter' as billing rsc dlq list order-events billing --key bad
expect bad as operator rsc dlq list order-events billing
dead_letter=$(admin XRANGE order-events:billing:dlq - + | head -n 1)
as billing rsc dlq redrive order-events billing --key bad --reason test --yes
eventually '^[0-9]+-[0-9]+$' admin XRANGE order-events:billing:dlq "($dead_letter" +

as operator rsc retention order-events --window 0s --reason test --yes
as operator rsc scale order-events 10 --reason test --yes
publish_and_drain 60
expect '^[1-9][0-9]*-[0-9]+$' admin XINFO STREAM order-events:9

# One command adds an application to the running deployment.
expect 'updated and saved' rsc init ~/rsc --stream mail
[ -n "$(find ~/rsc/redis/redis.conf -perm 600)" ] || fail "others can read the rewritten redis.conf"
as operator rsc create mail send --shards 1
expect_reloads 3
as mail rsc produce mail --count 1
as mail rsc consume mail send --discard --count 1

# A group uses one coordinator at a time, so lose each of them once.
kill -9 "$second_coordinator"
expect_new_grants
rsc serve --config ~/rsc/rsc.toml --listen "127.0.0.1:$second_port" &
second_coordinator=$!
eventually 'status 200' get "$second_port/readyz"
kill -9 "$(jobs -p %2)"
expect_new_grants

[ -z "$(admin ACL LOG)" ] || fail "Redis denied a command: $(admin ACL LOG)"

expect NOPERM redis_as ~/rsc/mail.env XADD order-events:0 MAXLEN 0 '*' a b
expect NOPERM redis_as ~/rsc/shop.env XRANGE order-events:0 - +
expect NOPERM redis_as ~/rsc/billing.env XADD order-events:0 '*' a b
expect NOPERM redis_as ~/rsc/billing.env XRANGE order-events:other:dlq - +
expect NOPERM redis_as ~/rsc/billing.env HGET 'order-events:{order-events:0}:x:billing:mailbox' a
expect 'only the group' as billing rsc retry order-events other --key bad --yes

# A second deployment has the same stream in another database, and users of its own.
step Staging operations/setups.md
eventually 'status 200' curl -sS --cacert ~/staging/coordinator-ca.crt -w ' status %{http_code}' \
  "https://localhost:$staging_port/readyz"
# The first deployment is in database 0, so the second one may only go on with a stream that it already has.
expect REDIS_NOT_ISOLATED as ../staging/operator rsc create order-events staging --shards 1
admin -n 1 XGROUP CREATE order-events:0 staging 0 MKSTREAM
as ../staging/operator rsc create order-events staging --shards 1
as ../staging/app rsc produce order-events --count 3
as ../staging/app rsc consume order-events staging --discard --count 3
expect '^3$' admin -n 1 XLEN order-events:0
expect '^0$' count_messages
expect 'error: 0, warning: 1' rsc doctor --config ~/staging/rsc.toml
expect 'can reach another deployment' as ../staging/operator rsc health
expect 'keys in database 1' rsc doctor --config ~/rsc/rsc.toml
expect NOPERM redis_as ~/rsc/app.env SELECT 1
expect NOPERM redis_as ~/staging/app.env SELECT 2
expect 'updated and saved' rsc init ~/staging --stream mail
expect '^OK' redis_as ~/staging/mail.env SELECT 1
expect 'updated and saved' rsc init ~/staging --app mail --remove
# No application owns this stream.
as ../staging/operator rsc create mail:eu send --shards 1
expect 'existing stream mail:eu shares Redis keys' rsc init ~/staging --stream mail
as ../staging/operator rsc delete-stream order-events --delete-data --force --reason test --yes
expect '^0$' admin -n 1 EXISTS order-events:0
publish_and_drain 10
# It does not run on the first one's database.
expect 'another deployment' timeout 30 rsc serve --config ~/staging/rsc.toml --listen 127.0.0.1:0 \
  --redis-url "rediss://localhost:$redis_port"

expect 'updated and saved' rsc init ~/rsc --stream order-events --app orders-2
expect 'updated and saved' rsc init ~/rsc --app shop --remove
cp ~/rsc/app.env ~/removed.env
expect 'updated and saved' rsc init ~/rsc --app order-events --remove
expect WRONGPASS redis_as ~/removed.env PING
eventually 'status 401' get "$second_port/coord/v1/streams/order-events/producer-routing" \
  --user "order-events:$(sed -n 's/^RSC_PASSWORD=//p' ~/removed.env)"

# Redis reloads the users from its configuration, and the data from its append-only file.
as operator rsc retention order-events --default --reason test --yes
as orders-2 rsc produce order-events --count 60
admin SHUTDOWN || true
wait "$redis_server"
step 'Start Redis' operations/setups.md
eventually '^60$' count_messages
eventually '^[1-9][0-9]*$' admin HLEN 'redis-stream:coord:{order-events:billing}:metadata'
expect '^0$' redis_as ~/rsc/mail.env XACK mail:0 send 1-1
eventually 'status 200' get "$second_port/readyz"
expect '^OK' redis_as ~/staging/app.env SELECT 1

# The page on upgrades replaces each coordinator at its own address, while the other one serves.
rsc serve --config ~/rsc/rsc.toml &
first_coordinator=$!
eventually 'status 200' get "$first_port/readyz"
deadline=$((SECONDS + 60))
# The page's loops wait with this.
sleep() {
  [ $SECONDS -lt $deadline ] || fail "the upgrade does not end"
  command sleep 0.1
}
PID=$first_coordinator ADDRESS=127.0.0.1:$first_port step Replace operations/upgrading.md
PID=$second_coordinator ADDRESS=127.0.0.1:$second_port step Replace operations/upgrading.md
expect 'No such process' kill -0 "$first_coordinator"
expect 'No such process' kill -0 "$second_coordinator"
expect 'status 200' get "$first_port/readyz"
expect 'status 200' get "$second_port/readyz"
