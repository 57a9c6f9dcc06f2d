package main

import (
	"context"
	"encoding/json/v2"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/propagation"

	"rsc.invalid/rsc"
)

// addToOutbox stores an event for "rsc relay" to publish. Write or lock the key's own row first, so
// that its events stay in order.
func addToOutbox(ctx context.Context, tx pgx.Tx, stream, key string, event any) error {
	// An event that cannot be encoded fails this transaction, and never reaches the relay.
	data, err := json.Marshal(event)
	if err != nil {
		return err
	}
	headers := propagation.MapCarrier{} // the current trace, for the handler to continue
	propagation.TraceContext{}.Inject(ctx, headers)
	_, err = tx.Exec(ctx, `
		INSERT INTO outbox (event_id, stream, event_key, data, headers)
		VALUES (gen_random_uuid(), $1, $2, $3, $4)`,
		stream, key, string(data), headers)
	return err
}

// markHandled returns false for a repeat. Call it in the transaction of the handler's work.
func markHandled(ctx context.Context, tx pgx.Tx, stream, group string, m rsc.Envelope) (bool, error) {
	inserted, err := tx.Exec(ctx, `
		INSERT INTO handled_events (stream, group_name, event_id) VALUES ($1, $2, $3)
		ON CONFLICT DO NOTHING`,
		stream, group, m.Fields["event_id"])
	return inserted.RowsAffected() == 1, err
}
