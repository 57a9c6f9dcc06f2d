package main

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

const databaseTimeout = 10 * time.Second

func openPool(ctx context.Context, url string) (*pgxpool.Pool, error) {
	if url == "" {
		return nil, errors.New("DATABASE_URL is not set")
	}
	config, err := pgxpool.ParseConfig(url)
	if err != nil {
		return nil, err
	}
	// Each of the 16 handlers needs a connection. The requests share the rest.
	config.MaxConns = 24
	config.ConnConfig.ConnectTimeout = 5 * time.Second
	return pgxpool.NewWithConfig(ctx, config)
}

// inTransaction commits if work returns nil, and otherwise rolls back.
func inTransaction(ctx context.Context, pool *pgxpool.Pool, work func(context.Context, pgx.Tx) error) error {
	// This detects a server that has vanished without closing its connections.
	ctx, cancel := context.WithTimeout(ctx, databaseTimeout)
	defer cancel()
	// The second limit frees the locks of a frozen process. PgBouncer refuses both as options of the pool.
	options := pgx.TxOptions{BeginQuery: `
		BEGIN;
		SET LOCAL statement_timeout = '5s';
		SET LOCAL idle_in_transaction_session_timeout = '5s'`}
	return pgx.BeginTxFunc(ctx, pool, options, func(tx pgx.Tx) error { return work(ctx, tx) })
}
