package rsc_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"rsc.invalid/rsc"
)

type Order struct {
	Cents int64 `json:"cents"`
}

// Run this program with "rsc dev order-events billing -- go run .", which starts temporary servers.
func Example() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	producer := rsc.NewProducer[Order]("order-events")
	defer producer.Close()
	if _, err := producer.Publish(ctx, "customer-7", Order{Cents: 1200}); err != nil {
		log.Fatal(err)
	}

	err := rsc.Consume(ctx, "order-events", "billing", func(ctx context.Context, m *rsc.Message[Order]) error {
		fmt.Println(m.Key, "ordered", m.Data.Cents)
		stop() // A service goes on until its signal.
		return nil
	}, rsc.WithHandlerTimeout(15*time.Second))
	if err != nil {
		log.Fatal(err)
	}
}

func ExampleProducer_PublishBatch() {
	producer := rsc.NewProducer[Order]("order-events")
	defer producer.Close()
	orders := []rsc.Outgoing[Order]{
		{Key: "customer-7", Data: Order{Cents: 1200}},
		{Key: "customer-8", Data: Order{Cents: 300}},
	}

	_, err := producer.PublishBatch(context.Background(), orders)
	if failure, ok := errors.AsType[*rsc.PublishError](err); ok {
		for i, err := range failure.Messages {
			if err != nil {
				log.Printf("order %d: %v (may be published: %t)", i, err, err.MayBePublished)
			}
		}
		log.Fatal(failure)
	}
}

func ExampleGroup() {
	ctx := context.Background()
	billing := rsc.NewGroup("order-events", "billing")
	defer billing.Close()

	status, err := billing.KeyStatus(ctx, "customer-7")
	if err == nil && status.State == rsc.KeyFailing {
		fmt.Println("retrying after", status.LastError)
		_, err = billing.Retry(ctx, "customer-7")
	}
	if err != nil {
		log.Fatal(err)
	}
}

// A pointer tells a missing number from 0.
func ExampleEnvelope_Decode() {
	type Order struct {
		Cents *int64 `json:"cents"`
	}
	letter := rsc.Envelope{Fields: map[string]string{"data": `{"amount": 12}`}}

	order, err := letter.Decode[Order]()
	fmt.Println(order.Cents == nil, err)
	// Output: true <nil>
}

func ExamplePermanent() {
	err := fmt.Errorf("failed to bill: %w", rsc.Permanent(errors.New("the account is deleted")))

	_, isPermanent := errors.AsType[*rsc.PermanentError](err)
	fmt.Println(isPermanent, err)
	// Output: true failed to bill: the account is deleted
}
