package main

import (
	"context"

	"rsc.invalid/rsc"
)

type onRSC struct {
	producer    *rsc.Producer[order]
	concurrency int
}

func newRSC(concurrency int) *onRSC {
	return &onRSC{rsc.NewProducer[order]("orders"), concurrency}
}

func (c *onRSC) publish(ctx context.Context, batch []message) error {
	outgoing := make([]rsc.Outgoing[order], len(batch))
	for i, m := range batch {
		outgoing[i] = rsc.Outgoing[order]{Key: m.key, Data: m.order}
	}
	_, err := c.producer.PublishBatch(ctx, outgoing)
	return err
}

func (c *onRSC) consume(ctx context.Context, handle func(order) error) error {
	return rsc.Consume(ctx, "orders", "billing", func(_ context.Context, m *rsc.Message[order]) error {
		return handle(m.Data)
	}, rsc.WithConcurrency(c.concurrency))
}
