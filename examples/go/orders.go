package main

import (
	"context"
	"encoding/json/v2"
	"errors"
	"log/slog"
	"net/http"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	maxCents     = 1_000_000_000
	maxBodyBytes = 1 << 10
)

var errOtherAmount = errors.New("the order exists with another amount")

// orders serves the API. Requests need only PostgreSQL, so they work while Redis is down.
type orders struct {
	pool *pgxpool.Pool
}

// place places an order. Repeating the request has no effect.
func (o orders) place(w http.ResponseWriter, r *http.Request) {
	var body struct {
		Cents int64 `json:"cents"`
	}
	err := json.UnmarshalRead(http.MaxBytesReader(w, r.Body, maxBodyBytes), &body)
	if err != nil || body.Cents < 1 || body.Cents > maxCents {
		http.Error(w, "cents must be from 1 to 1000000000", http.StatusBadRequest)
		return
	}
	order := OrderPlaced{CustomerID: r.PathValue("customer"), OrderID: r.PathValue("order"), Cents: &body.Cents}
	err = inTransaction(r.Context(), o.pool, func(ctx context.Context, tx pgx.Tx) error {
		return insertOrder(ctx, tx, order)
	})
	switch {
	case errors.Is(err, errOtherAmount):
		http.Error(w, err.Error(), http.StatusConflict)
	case err != nil:
		fail(w, r, err)
	default:
		w.WriteHeader(http.StatusNoContent)
	}
}

func insertOrder(ctx context.Context, tx pgx.Tx, order OrderPlaced) error {
	// The event's key is the customer, so this is the row to lock, and not the new order.
	const create = "INSERT INTO customers (id) VALUES ($1) ON CONFLICT DO NOTHING"
	if _, err := tx.Exec(ctx, create, order.CustomerID); err != nil {
		return err
	}
	if _, err := tx.Exec(ctx, "SELECT FROM customers WHERE id = $1 FOR UPDATE", order.CustomerID); err != nil {
		return err
	}

	var cents int64
	const existing = "SELECT cents FROM orders WHERE customer_id = $1 AND id = $2"
	err := tx.QueryRow(ctx, existing, order.CustomerID, order.OrderID).Scan(&cents)
	if err == nil && cents != *order.Cents {
		return errOtherAmount
	}
	if !errors.Is(err, pgx.ErrNoRows) {
		return err
	}
	const insert = "INSERT INTO orders (customer_id, id, cents) VALUES ($1, $2, $3)"
	if _, err := tx.Exec(ctx, insert, order.CustomerID, order.OrderID, order.Cents); err != nil {
		return err
	}
	return addToOutbox(ctx, tx, orderEvents, order.CustomerID, order)
}

// account returns what the handler has recorded so far.
func (o orders) account(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), databaseTimeout)
	defer cancel()
	var account struct {
		OwedCents   int64  `json:"owedCents"`
		LastOrderID string `json:"lastOrderId"`
	}
	const query = "SELECT owed_cents, last_order_id FROM accounts WHERE customer_id = $1"
	err := o.pool.QueryRow(ctx, query, r.PathValue("customer")).Scan(&account.OwedCents, &account.LastOrderID)
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		http.Error(w, "the customer has no account", http.StatusNotFound)
	case err != nil:
		fail(w, r, err)
	default:
		w.Header().Set("Content-Type", "application/json")
		_ = json.MarshalWrite(w, account) // It fails only if the caller has left.
	}
}

func fail(w http.ResponseWriter, r *http.Request, err error) {
	slog.ErrorContext(r.Context(), "request failed", "route", r.Pattern, "error", err)
	http.Error(w, "the request has failed", http.StatusInternalServerError)
}
