package main

import (
	"context"
	"encoding/json/v2"
	"hash/crc32"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	// Its default of 30 s would be the wait after a crash.
	ackWait = 5 * time.Second
	// As the first retry of rsc.
	retryDelay = 250 * time.Millisecond
	// It is more than any batch, so that none waits for confirmations before its end.
	maxPendingPublishes = 20_000
)

// onNATS has a subject and a durable consumer for each partition. Each consumer has one
// unacknowledged message at a time, which keeps a key in order through retries and crashes.
type onNATS struct {
	js         jetstream.JetStream
	stream     jetstream.Stream
	partitions int
}

func newNATS(ctx context.Context, partitions int) (*onNATS, error) {
	connection, err := nats.Connect(os.Getenv("NATS_URL"))
	if err != nil {
		return nil, err
	}
	js, err := jetstream.New(connection, jetstream.WithPublishAsyncMaxPending(maxPendingPublishes))
	if err != nil {
		return nil, err
	}
	// Redis has no persistence either.
	config := jetstream.StreamConfig{Name: "orders", Subjects: []string{"orders.*"}, Storage: jetstream.MemoryStorage}
	stream, err := js.CreateStream(ctx, config)
	return &onNATS{js, stream, partitions}, err
}

func subjectOf(partition int) string { return "orders." + strconv.Itoa(partition) }

func (c *onNATS) publish(_ context.Context, batch []message) error {
	confirmations := make([]jetstream.PubAckFuture, len(batch))
	for i, m := range batch {
		data, err := json.Marshal(m.order)
		if err != nil {
			return err
		}
		partition := int(crc32.ChecksumIEEE([]byte(m.key))) % c.partitions
		if confirmations[i], err = c.js.PublishAsync(subjectOf(partition), data); err != nil {
			return err
		}
	}
	for _, confirmation := range confirmations {
		select {
		case <-confirmation.Ok():
		case err := <-confirmation.Err():
			return err
		}
	}
	return nil
}

func (c *onNATS) consume(ctx context.Context, handle func(order) error) error {
	// With this variable, a retry or a crash can reorder a key.
	maxAckPending, err := strconv.Atoi(os.Getenv("NATS_MAX_ACK_PENDING"))
	if err != nil {
		maxAckPending = 1
	}
	var consumers []jetstream.Consumer
	for partition := range c.partitions {
		consumer, err := c.stream.CreateConsumer(ctx, jetstream.ConsumerConfig{
			Durable:       "billing-" + strconv.Itoa(partition),
			FilterSubject: subjectOf(partition),
			AckWait:       ackWait,
			MaxAckPending: maxAckPending,
		})
		if err != nil {
			return err
		}
		consumers = append(consumers, consumer)
	}
	for _, consumer := range consumers {
		_, err := consumer.Consume(func(m jetstream.Msg) {
			if err := handleAndSettle(m, handle); err != nil {
				log.Fatal(err)
			}
		})
		if err != nil {
			return err
		}
	}
	<-ctx.Done()
	return nil
}

func handleAndSettle(m jetstream.Msg, handle func(order) error) error {
	var o order
	if json.Unmarshal(m.Data(), &o) != nil || handle(o) != nil {
		return m.NakWithDelay(retryDelay)
	}
	return m.Ack()
}
