package main

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"rsc.invalid/rsc"
)

const (
	orderEvents  = "order-events"
	billingGroup = "billing"
)

// OrderPlaced is an event whose key is its customer's ID.
type OrderPlaced struct {
	CustomerID string `json:"customerId"`
	OrderID    string `json:"orderId"`
	Cents      *int64 `json:"cents"` // a pointer, because a missing number would be 0
}

// billing keeps the customers' accounts up to date. Each event takes effect once.
type billing struct {
	pool *pgxpool.Pool
}

func (b billing) handle(ctx context.Context, m *rsc.Message[OrderPlaced]) error {
	order := m.Data
	if order.CustomerID == "" || order.OrderID == "" || order.Cents == nil {
		return errors.New("an order needs a customer, an ID and cents")
	}
	return inTransaction(ctx, b.pool, func(ctx context.Context, tx pgx.Tx) error {
		isNew, err := markHandled(ctx, tx, orderEvents, billingGroup, m.Envelope)
		if err != nil || !isNew {
			return err
		}
		_, err = tx.Exec(ctx, `
			INSERT INTO accounts (customer_id, owed_cents, last_order_id) VALUES ($1, $2, $3)
			ON CONFLICT (customer_id) DO UPDATE SET owed_cents = accounts.owed_cents + $2, last_order_id = $3`,
			order.CustomerID, order.Cents, order.OrderID)
		return err
	})
}
