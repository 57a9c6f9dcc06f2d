package rsctest

import (
	"context"
	"errors"
	"time"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/internal/child"
)

// Stream is a stream and its group. Its methods fail the test instead of returning errors.
type Stream struct {
	Name, Group string

	servers   *Servers
	producers map[any]any // an *rsc.Producer[T] for each (*T)(nil)
}

func newStream(servers *Servers, name, group string) *Stream {
	return &Stream{Name: name, Group: group, servers: servers, producers: map[any]any{}}
}

// Producer returns a new producer, which is closed at the end of the test.
func (s *Stream) Producer[T any](options ...rsc.ProducerOption) *rsc.Producer[T] {
	producer := rsc.NewProducer[T](s.Name, append([]rsc.ProducerOption{s.servers.Option()}, options...)...)
	s.servers.t.Cleanup(func() { producer.Close() })
	return producer
}

// GroupClient returns a new client for the group's keys, which is closed at the end of the test.
func (s *Stream) GroupClient(options ...rsc.GroupOption) *rsc.Group {
	group := rsc.NewGroup(s.Name, s.Group, append([]rsc.GroupOption{s.servers.Option()}, options...)...)
	s.servers.t.Cleanup(func() { group.Close() })
	return group
}

// Consumer returns a new consumer. Its first retry follows after 10 ms, and its drain ends after 2 s.
func (s *Stream) Consumer(options ...rsc.ConsumerOption) *rsc.Consumer {
	defaults := []rsc.ConsumerOption{
		s.servers.Option(),
		rsc.WithRetryDelay(10 * time.Millisecond),
		rsc.WithDrainTimeout(2 * time.Second),
	}
	return rsc.NewConsumer(s.Name, s.Group, append(defaults, options...)...)
}

// Publish publishes one message.
func (s *Stream) Publish[T any](key string, data T) rsc.Published {
	s.servers.t.Helper()
	producer, ok := s.producers[(*T)(nil)].(*rsc.Producer[T])
	if !ok {
		producer = s.Producer[T]()
		s.producers[(*T)(nil)] = producer
	}
	published, err := producer.Publish(s.servers.t.Context(), key, data)
	check(s.servers.t, err)
	return published
}

// Consume runs a new [Stream.Consumer] for as long as [Stream.WaitUntilConsumed] waits.
func (s *Stream) Consume[T any](handler rsc.Handler[T], options ...rsc.ConsumerOption) {
	s.servers.t.Helper()
	s.consume(func(ctx context.Context) (rsc.StopReport, error) {
		return s.Consumer(options...).Run(ctx, handler)
	})
}

// ConsumeBatches is like [Stream.Consume], for a handler of batches.
func (s *Stream) ConsumeBatches[T any](handler rsc.BatchHandler[T], options ...rsc.ConsumerOption) {
	s.servers.t.Helper()
	s.consume(func(ctx context.Context) (rsc.StopReport, error) {
		return s.Consumer(options...).RunBatches(ctx, handler)
	})
}

func (s *Stream) consume(run func(context.Context) (rsc.StopReport, error)) {
	s.servers.t.Helper()
	ctx, stop := context.WithCancel(s.servers.t.Context())
	stopped := make(chan error)
	go func() {
		_, err := run(ctx)
		stop()
		stopped <- err
	}()
	err := s.wait(ctx)
	stop()
	check(s.servers.t, <-stopped)
	check(s.servers.t, err)
}

// WaitUntilConsumed waits until the group has acknowledged or dead-lettered every message. At the
// timeout, the test fails with the waiting keys and their last errors.
func (s *Stream) WaitUntilConsumed() {
	s.servers.t.Helper()
	check(s.servers.t, s.wait(s.servers.t.Context()))
}

// DeadLetters returns the group's dead letters, oldest first.
func (s *Stream) DeadLetters() []rsc.Envelope {
	s.servers.t.Helper()
	deliveries, err := s.inspect[[]child.Delivery](s.servers.t.Context(), "deadLetters")
	check(s.servers.t, err)
	letters := make([]rsc.Envelope, len(deliveries))
	for i, delivery := range deliveries {
		letters[i] = rsc.Envelope(delivery)
	}
	return letters
}

func (s *Stream) wait(ctx context.Context) error {
	question := child.Object{"waitUntilConsumed": max(0, s.servers.config.Timeout.Milliseconds())}
	timeoutText, err := s.inspect[string](ctx, question)
	if timeoutText != "" {
		return errors.New(timeoutText)
	}
	return err
}

func (s *Stream) inspect[T any](ctx context.Context, question any) (answer T, err error) {
	log := &child.Log{Stream: s.Name, Logger: s.servers.logger}
	process, err := child.Acquire(s.servers.config.Program, log)
	if err != nil {
		return answer, err
	}
	defer process.Release(log)
	request := child.Object{"redis": s.servers.RedisURL, "stream": s.Name, "group": s.Group, "question": question}
	return process.Ask[T](ctx, "inspect", request)
}
