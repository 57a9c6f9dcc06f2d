package rsctest_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/rsctest"
)

type letter = rsc.Message[string]

var patient = rsctest.Config{Timeout: time.Minute}

// recorder keeps the failures of a helper from the real test.
type recorder struct {
	testing.TB
	failures string
}

func (r *recorder) Errorf(format string, arguments ...any) {
	r.failures += fmt.Sprintf(format, arguments...)
}

func (r *recorder) Fatalf(format string, arguments ...any) {
	r.Errorf(format, arguments...)
	runtime.Goexit()
}

func wantFailure(t *testing.T, text string, test func(testing.TB)) {
	t.Helper()
	r, ended := &recorder{TB: t}, make(chan struct{})
	go func() {
		defer close(ended)
		test(r)
	}()
	<-ended
	if !strings.Contains(r.failures, text) {
		t.Errorf("got the failure %q, want %q", r.failures, text)
	}
}

func TestParallelTestsHaveTheirOwnServersAndRepeats(t *testing.T) {
	t.Parallel()
	for _, letters := range []string{"ABCD", "abcd"} {
		t.Run(letters, func(t *testing.T) {
			t.Parallel()
			orders := patient.Start(t).CreateStream("orders", "g")
			for _, each := range letters {
				orders.Publish("key", string(each))
			}
			var calls string

			orders.Consume(rsctest.Repeat(t, func(_ context.Context, m *letter) error {
				calls += m.Data
				m.Data = "changed"
				return nil
			}))

			want := "AABABCABCDBCD"
			if !strings.EqualFold(calls, want) || strings.Trim(calls, letters) != "" {
				t.Errorf("got %s, want %s", calls, want)
			}
		})
	}
}

func TestRepeatedBatchesAreNoLongerThanTheNewOne(t *testing.T) {
	var calls []string
	handle := rsctest.RepeatBatches(t, func(_ context.Context, messages []*letter) error {
		var call string
		for _, message := range messages {
			call += message.Data
		}
		calls = append(calls, call)
		return nil
	})

	for _, batch := range []string{"AB", "C"} {
		var messages []*letter
		for _, each := range batch {
			messages = append(messages, rsctest.NewMessage(t, "key", string(each)))
		}
		if err := handle(t.Context(), messages); err != nil {
			t.Fatal(err)
		}
	}

	if got, want := strings.Join(calls, " "), "AB AB C A B C"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestMessagesWithoutAKeyAreRepeatedByShard(t *testing.T) {
	var calls string
	handle := rsctest.Repeat(t, func(_ context.Context, m *letter) error {
		calls += m.Data
		return nil
	})

	for i, each := range "ABC" {
		message := rsctest.NewMessage(t, "", string(each))
		message.Shard = i % 2
		if err := handle(t.Context(), message); err != nil {
			t.Fatal(err)
		}
	}

	if want := "AABBCAC"; calls != want {
		t.Errorf("got %s, want %s", calls, want)
	}
}

func TestFailedRepeatFailsTheTest(t *testing.T) {
	wantFailure(t, "duplicate key", func(t testing.TB) {
		_ = rsctest.Repeat(t, func(_ context.Context, m *letter) error {
			if m.DeliveryCount > 1 {
				return errors.New("duplicate key")
			}
			return nil
		})(t.Context(), rsctest.NewMessage(t, "key", "A"))
	})
}

func TestFailuresNameTheirCause(t *testing.T) {
	t.Parallel()
	fail := func(context.Context, *letter) error { return errors.New("out of stock") }
	wantFailure(t, "stuck-key", func(t testing.TB) {
		orders := rsctest.Config{Timeout: 3 * time.Second}.Start(t).CreateStream("orders", "g")
		orders.Publish("stuck-key", "A")
		orders.Consume(fail)
	})
	wantFailure(t, "WithConcurrency", func(t testing.TB) {
		orders := patient.Start(t).CreateStream("orders", "g")
		orders.Publish("key", "A")
		orders.Consume(fail, rsc.WithConcurrency(0))
	})
	wantFailure(t, "/nowhere", func(t testing.TB) { rsctest.Config{RedisServer: "/nowhere"}.Start(t) })
}

func TestConfiguredServersAreIgnored(t *testing.T) {
	configured := patient.Start(t)
	configured.CreateStream("orders", "g")
	t.Setenv("RSC_COORDINATOR", configured.CoordinatorURL)
	t.Setenv("RSC_REDIS_URL", configured.RedisURL)
	t.Setenv("RSC_REDIS_MODE", "cluster")

	orders := patient.Start(t).CreateStream("orders", "other")
	orders.Publish("key", "A")
	orders.ConsumeBatches(func(context.Context, []*letter) error { return rsc.Permanent(errors.New("invalid")) })

	if letters := orders.DeadLetters(); len(letters) != 1 || letters[0].LastError != "invalid" {
		t.Errorf("got the dead letters %v", letters)
	}
}
