package rsc_test

import (
	"bytes"
	"context"
	"errors"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"rsc.invalid/rsc"
)

func publishError(t *testing.T, err error) *rsc.PublishError {
	t.Helper()
	failure, ok := errors.AsType[*rsc.PublishError](err)
	if !ok {
		t.Fatalf("got %v, want a PublishError", err)
	}
	return failure
}

func TestPublishWhoseContextEndsSaysWhetherItWasSent(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	child := newProgram(t)
	producer := orders.Producer[int](child.option(), rsc.WithPublishTimeout(patience))
	must(t, producer.Start(t.Context()))
	child.signal(syscall.SIGSTOP)
	other := make(chan error)
	go func() {
		_, err := producer.Publish(t.Context(), "other", 0)
		other <- err
	}()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()

	_, sent := producer.Publish(ctx, "a", 1)
	_, notSent := producer.Publish(ctx, "a", 2)

	child.signal(syscall.SIGCONT)
	wantError(t, sent, context.DeadlineExceeded)
	wantError(t, sent, rsc.ErrIndeterminate)
	wantError(t, notSent, context.DeadlineExceeded)
	if !publishError(t, sent).MayBePublished || publishError(t, notSent).MayBePublished {
		t.Errorf("got %#v and %#v", sent, notSent)
	}
	must(t, receive(t, other))
	_, err := producer.Publish(t.Context(), "a", 3)
	must(t, err)
	var handled []int
	orders.Consume(func(_ context.Context, m *number) error {
		if m.Key == "a" {
			handled = append(handled, m.Data)
		}
		return nil
	})
	if !slices.Equal(handled, []int{1, 3}) {
		t.Errorf("handled %v", handled)
	}
}

func TestThousandsOfPublishesShareBatches(t *testing.T) {
	t.Parallel()
	const publishes = 20_000 // more than the window holds
	servers, orders := start(t)
	producer := orders.Producer[int](rsc.WithPublishTimeout(patience))
	var ids sync.Map
	var publishers sync.WaitGroup

	for i := range publishes {
		publishers.Go(func() {
			published, err := producer.Publish(t.Context(), strconv.Itoa(i), i)
			if _, isRepeat := ids.LoadOrStore(published.ID, i); err != nil || isRepeat {
				t.Errorf("got %v, %v", published, err)
			}
		})
	}
	publishers.Wait()

	stats, err := exec.Command("redis-cli", "-u", servers.RedisURL, "INFO", "commandstats").Output()
	must(t, err)
	scripts, err := strconv.Atoi(string(regexp.MustCompile(`evalsha:calls=(\d+)`).FindSubmatch(stats)[1]))
	if err != nil || scripts > publishes/10 {
		t.Errorf("Redis has run %d scripts: %v", scripts, err)
	}
}

// mebibyte is a payload of 1 MiB, which counts how often it is encoded.
type mebibyte struct{ encodings *atomic.Int32 }

func (m mebibyte) MarshalText() ([]byte, error) {
	m.encodings.Add(1)
	return bytes.Repeat([]byte("x"), 1<<20), nil
}

func TestCallsBeyondTheWindowAreNotEncoded(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	child := newProgram(t)
	producer := orders.Producer[mebibyte](child.option(), rsc.WithPublishTimeout(patience))
	must(t, producer.Start(t.Context()))
	child.signal(syscall.SIGSTOP)
	limit := int32(16 + runtime.GOMAXPROCS(0))
	var encodings atomic.Int32
	results := make(chan error, 2*limit)

	for range cap(results) {
		go func() {
			_, err := producer.Publish(t.Context(), "a", mebibyte{&encodings})
			results <- err
		}()
	}

	waitUntil(t, func() bool { return encodings.Load() >= limit })
	wantNothing(t, results)
	if got := encodings.Load(); got > limit {
		t.Errorf("%d MiB were encoded, want %d", got, limit)
	}
	child.signal(syscall.SIGCONT)
	for range cap(results) {
		must(t, receive(t, results))
	}
}

func TestCallsBeyondTheWindowAreNotBuffered(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	child := newProgram(t)
	producer := orders.Producer[[]byte](child.option(), rsc.WithPublishTimeout(patience))
	must(t, producer.Start(t.Context()))
	child.signal(syscall.SIGSTOP)
	data := make([]byte, 1<<20)
	var sent atomic.Int32
	var publishers sync.WaitGroup

	for range 2000 {
		publishers.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			if _, err := producer.Publish(ctx, "a", data); errors.Is(err, rsc.ErrIndeterminate) {
				sent.Add(1)
			}
		})
	}
	publishers.Wait()

	child.signal(syscall.SIGCONT)
	if sent.Load() != 16 {
		t.Errorf("%d MiB were buffered", sent.Load())
	}
	_, err := producer.Publish(t.Context(), "a", data)
	must(t, err)
}

func TestFailedBatchHasTheResultOfEachMessage(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	producer := orders.Producer[any]()
	valid := rsc.Outgoing[any]{Key: "a", Data: 1}

	published, err := producer.PublishBatch(t.Context(), []rsc.Outgoing[any]{
		valid, {Key: "b", Fields: map[string]string{"rsc-key": ""}}, valid,
	})

	wantError(t, err, rsc.ErrInvalidMessage, "1 of 3")
	failure := publishError(t, err)
	if !failure.MayBePublished || failure.Retryable ||
		failure.Messages[0] != nil || failure.Messages[1].MayBePublished {
		t.Errorf("got %+v", *failure)
	}
	if published[1].ID != "" || published[2].StreamKey != "orders:0" {
		t.Errorf("got %v", published)
	}

	for _, invalid := range []rsc.Outgoing[any]{
		{Data: make(chan int)},
		{Data: 1, Fields: map[string]string{"data": "2"}},
		{Data: 1, Fields: map[string]string{"\xff": ""}},
	} {
		_, err := producer.PublishBatch(t.Context(), []rsc.Outgoing[any]{valid, invalid})
		wantError(t, err, rsc.ErrInvalidMessage)
		if publishError(t, err).MayBePublished {
			t.Errorf("%v may be published", err)
		}
	}
	_, err = producer.PublishBatch(t.Context(), nil)
	must(t, err)
	must(t, producer.Close())
	_, err = producer.Publish(t.Context(), "a", 1)
	wantError(t, err, rsc.ErrClosed)
}
