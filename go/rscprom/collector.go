// Package rscprom adds the metrics of all clients in this process to a Prometheus registry.
//
//	prometheus.MustRegister(rscprom.Collector{})
package rscprom

import (
	"context"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"google.golang.org/protobuf/proto"

	"rsc.invalid/rsc"
)

// The child process answers from memory, unless it is frozen.
const timeout = 5 * time.Second

// Collector is a [prometheus.Collector] of [rsc.Metrics].
type Collector struct{}

// Describe sends nothing, because the metrics depend on the running clients.
func (Collector) Describe(chan<- *prometheus.Desc) {}

// Collect sends the current metrics.
func (Collector) Collect(metrics chan<- prometheus.Metric) {
	families, err := gather()
	if err != nil {
		metrics <- prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(err), err)
		return
	}
	for name, family := range families {
		description := prometheus.NewDesc(name, family.GetHelp(), nil, nil)
		for _, sample := range family.GetMetric() {
			metrics <- metric{description, sample}
		}
	}
}

func gather() (map[string]*dto.MetricFamily, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	text, err := rsc.Metrics(ctx)
	if err != nil {
		return nil, err
	}
	parser := expfmt.NewTextParser(model.UTF8Validation)
	return parser.TextToMetricFamilies(strings.NewReader(text))
}

type metric struct {
	description *prometheus.Desc
	sample      *dto.Metric
}

func (m metric) Desc() *prometheus.Desc { return m.description }

func (m metric) Write(out *dto.Metric) error {
	proto.Merge(out, m.sample)
	return nil
}
