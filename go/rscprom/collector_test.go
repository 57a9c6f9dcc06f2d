package rscprom_test

import (
	"context"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/rscprom"
	"rsc.invalid/rsc/rsctest"
)

func TestRegistryHasTheMetricsOfRunningClients(t *testing.T) {
	registry := prometheus.NewRegistry()
	registry.MustRegister(rscprom.Collector{})
	scrape := func() string {
		response := httptest.NewRecorder()
		promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(response, httptest.NewRequest("GET", "/", nil))
		return response.Body.String()
	}
	if text := scrape(); text != "" {
		t.Errorf("got %q without a client", text)
	}
	orders := rsctest.Config{Timeout: time.Minute}.Start(t).CreateStream("orders", "billing")
	orders.Publish("a", 1)
	orders.Publish("a", 2)
	var text string

	orders.Consume(func(context.Context, *rsc.Message[int]) error {
		text = scrape()
		return nil
	})

	for _, want := range []string{`rsc_client_lease_remaining_seconds{group="billing"`, " counter\n", "_bucket{"} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing in:\n%s", want, text)
		}
	}
}
