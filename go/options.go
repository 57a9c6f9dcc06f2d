package rsc

import (
	"log/slog"
	"time"
)

// ConsumerOption is an option of a consumer. Every [Option] is one.
type ConsumerOption interface{ configureConsumer(*settings) }

// ProducerOption is an option of a producer. Every [Option] is one.
type ProducerOption interface{ configureProducer(*settings) }

// GroupOption is an option of a [Group]. Every [Option] is one.
type GroupOption interface{ configureGroup(*settings) }

// Option is an option of any client. If an option is given twice, the later one applies.
// Durations count in whole milliseconds, and one between 0 and 1 ms is refused.
//
// If neither the options nor the environment have an address, a credential or a CA file, a client
// uses http://127.0.0.1:8080 and redis://127.0.0.1:6379. If you pass an address, pass its password
// too. Passwords from the environment are sent only to addresses from the environment.
type Option interface {
	ConsumerOption
	ProducerOption
	GroupOption
}

type option func(*settings)

func (o option) configureConsumer(s *settings) { o(s) }
func (o option) configureProducer(s *settings) { o(s) }
func (o option) configureGroup(s *settings)    { o(s) }

// set passes an option to the child process, which checks it and has its default.
func set(name string, value any) option {
	return func(s *settings) { s.options[name] = value }
}

// JoinOptions combines options into one, so that all clients of an application can share them.
func JoinOptions(options ...Option) Option {
	return option(func(s *settings) {
		for _, each := range options {
			each.configureConsumer(s)
		}
	})
}

// WithCoordinator sets the URL of each coordinator instance. Default: RSC_COORDINATOR.
func WithCoordinator(urls ...string) Option { return set("coordinator", urls) }

// WithCredentials sets the credentials for the coordinator. Default: RSC_TOKEN, or RSC_USER and
// RSC_PASSWORD.
func WithCredentials(credentials Credentials) Option { return set("credentials", credentials.encoded) }

// WithCoordinatorCAFile names a PEM file of the CAs that are trusted for https://. Default:
// RSC_COORDINATOR_CA_FILE, or else the system's CAs.
func WithCoordinatorCAFile(path string) Option { return set("coordinatorCaFile", path) }

// WithRedis sets the URL of Redis. Default: RSC_REDIS_URL, with the other RSC_REDIS_* variables.
func WithRedis(url string) Option { return WithRedisSettings(RedisSettings{URLs: []string{url}}) }

// WithRedisSettings is like [WithRedis], for Cluster, Sentinel, a password file or custom TLS.
func WithRedisSettings(redis RedisSettings) Option {
	if redis.Password != nil && *redis.Password == "" {
		redis.Password = nil
	}
	return set("redis", new(plainRedisSettings(redis)))
}

// WithCommandTimeout limits one Redis command of a consumer or producer. Default: 2 s.
func WithCommandTimeout(timeout time.Duration) Option { return set("commandTimeout", timeout) }

// WithLogger sets the logger. Default: [slog.Default].
func WithLogger(logger *slog.Logger) Option {
	return option(func(s *settings) { s.logger = logger })
}

// WithTracer continues traces from a publish to its handler. Package rscotel has the tracer for
// OpenTelemetry. Default: none.
func WithTracer(tracer Tracer) Option {
	return option(func(s *settings) { s.tracer = tracer })
}

// WithEnvironment replaces the source of the RSC_* variables, which is [os.Environ] by default. With
// nil, the client ignores them.
func WithEnvironment(variables []string) Option {
	return option(func(s *settings) { s.environment = &variables })
}

// WithProgram sets the path of the rsc program. Default: the one on the PATH.
func WithProgram(path string) Option {
	return option(func(s *settings) { s.program = path })
}

// WithConcurrency limits the handler calls that run at once, to at most 1000. Default: 16, or 1 for
// batches without [WithPerKey].
func WithConcurrency(calls int) ConsumerOption { return set("concurrency", calls) }

// WithHandlerTimeout limits one call, which is then cancelled and has failed. Default: 5 min.
func WithHandlerTimeout(timeout time.Duration) ConsumerOption { return set("handlerTimeout", timeout) }

// WithRetryDelay sets the delay before the first retry, which doubles with each attempt. Default:
// 250 ms.
func WithRetryDelay(delay time.Duration) ConsumerOption { return set("retryDelay", delay) }

// WithMaxRetryDelay sets the longest delay before a retry. Default: 30 s.
func WithMaxRetryDelay(delay time.Duration) ConsumerOption { return set("maxRetryDelay", delay) }

// WithRetryFor makes a message a dead letter once it has been failing for this long. That gives up
// order, so leave it unset if you build state from a key's history. Default: no limit.
func WithRetryFor(limit time.Duration) ConsumerOption { return set("retryFor", limit) }

// WithMaxDeliveries makes a message a dead letter after this many failures. Prefer [WithRetryFor].
func WithMaxDeliveries(deliveries int) ConsumerOption { return set("maxDeliveries", deliveries) }

// WithDrainTimeout limits how long calls go on once the consumer is stopping. Give the process 10 s
// more to exit. Default: 20 s, or the handler timeout with [WithHandoffWait].
func WithDrainTimeout(timeout time.Duration) ConsumerOption { return set("drainTimeout", timeout) }

// WithHandoffWait limits how long a shard that moves to another consumer waits for running calls.
// After that, only the keys of those calls wait. Default: no limit.
func WithHandoffWait(wait time.Duration) ConsumerOption { return set("handoffWait", wait) }

// WithoutWill makes other consumers wait for the lease after this process has crashed, instead of
// taking over at once. Use it if a handler's work can outlive the process.
func WithoutWill() ConsumerOption { return set("will", false) }

// WithStalledAfter sets the time after which slow or failing work is reported. Default: 30 s.
func WithStalledAfter(limit time.Duration) ConsumerOption { return set("stalledAfter", limit) }

// Ordering says which messages run one at a time.
type Ordering string

// The values of [WithOrder].
const (
	ByKey   Ordering = "key"
	ByShard Ordering = "shard"
)

// WithOrder sets which messages run one at a time, in order. Default: [ByKey].
func WithOrder(order Ordering) ConsumerOption { return set("order", order) }

// WithKeyField names the field with the key of messages from other producers, such as Debezium.
func WithKeyField(name string) ConsumerOption { return set("keyField", name) }

// WithTenantSeparator sets the text that ends the tenant's name in a key, such as ":" for
// "acme:order-7". One tenant's flood then delays only that tenant.
func WithTenantSeparator(separator string) ConsumerOption { return set("tenantSeparator", separator) }

// WithMemberID sets an ID that is unique among running consumers. Default: the host name and a
// random suffix.
func WithMemberID(id string) ConsumerOption { return set("memberId", id) }

// AckMode says what becomes of a finished message.
type AckMode string

// The values of [WithAckMode].
const (
	AckKeep   AckMode = "xack"    // leaves it in its stream
	AckDelete AckMode = "xackdel" // deletes it once every group has finished it
	AckAuto   AckMode = "auto"    // like AckDelete, if Redis has that command
)

// WithAckMode sets what becomes of a finished message. Default: [AckKeep].
func WithAckMode(mode AckMode) ConsumerOption { return set("ackMode", mode) }

// WithReadAhead limits the buffered messages of each shard. Default: 128, growing to 10000.
func WithReadAhead(messages int) ConsumerOption { return set("readAhead", messages) }

// WithMaxBufferBytes limits the child process's memory for messages. Default: 64 MiB.
func WithMaxBufferBytes(bytes int) ConsumerOption { return set("maxBufferBytes", bytes) }

// WithMaxConnections limits the connections to each Redis node. On a cluster, each shard waits for
// messages on its own connection, and shards beyond the limit are polled. Default: 512.
func WithMaxConnections(connections int) ConsumerOption { return set("maxConnections", connections) }

// WithMaxMessages limits the messages in one call of a [BatchHandler]. Default: 100.
func WithMaxMessages(messages int) ConsumerOption {
	return option(func(s *settings) { s.batches.MaxMessages = messages })
}

// WithPerKey gives each call of a [BatchHandler] the messages of only one key.
func WithPerKey() ConsumerOption {
	return option(func(s *settings) { s.batches.PerKey = true })
}

// WithPublishTimeout limits how long a message waits for routing and for Redis. Default: 10 s.
func WithPublishTimeout(timeout time.Duration) ProducerOption { return set("publishTimeout", timeout) }

// WithMaxMessageSize limits the bytes of a message's field names and values. Default: 512 MiB.
func WithMaxMessageSize(bytes int) ProducerOption { return set("maxMessageSize", bytes) }

// WithTimeout limits the wait for one coordinator, and how long a failing request is repeated.
// Default: 10 s.
func WithTimeout(timeout time.Duration) GroupOption { return set("timeout", timeout) }
