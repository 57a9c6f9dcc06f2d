// Billing takes orders. Each goes through the outbox, "rsc relay" and a stream to its customer's account.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/rscotel"
	"rsc.invalid/rsc/rscprom"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		log.Fatal(err) // The exit status is 1, so that a supervisor restarts the process.
	}
}

func run(ctx context.Context) error {
	pool, err := openPool(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", cmp.Or(os.Getenv("LISTEN"), "127.0.0.1:4000"))
	if err != nil {
		return err
	}
	consumer := rsc.NewConsumer(orderEvents, billingGroup,
		rsc.WithHandlerTimeout(15*time.Second),
		rsc.WithHandoffWait(time.Second),
		rsc.WithTracer(rscotel.Tracer{}),
	)
	prometheus.MustRegister(rscprom.Collector{})

	routes := http.NewServeMux()
	routes.HandleFunc("PUT /customers/{customer}/orders/{order}", orders{pool}.place)
	routes.HandleFunc("GET /customers/{customer}/account", orders{pool}.account)
	routes.Handle("GET /metrics", promhttp.Handler())
	routes.HandleFunc("GET /ready", func(w http.ResponseWriter, r *http.Request) {
		if err := consumer.Ready(r.Context()); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	server := &http.Server{Handler: routes, ReadTimeout: 10 * time.Second}
	ctx, stop := context.WithCancel(ctx)
	served := make(chan error, 1)
	go func() {
		defer stop()
		served <- server.Serve(listener)
	}()

	_, consumerErr := consumer.Run(ctx, billing{pool}.handle) // until the signal

	requests, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	shutdownErr := server.Shutdown(requests)
	if err := <-served; !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return errors.Join(consumerErr, shutdownErr)
}
