package rsc_test

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"rsc.invalid/rsc"
)

func TestCancelledHandlerHasACauseAndKeepsItsKey(t *testing.T) {
	t.Parallel()
	type world struct {
		*testing.T
		coordinator string
		group       *rsc.Group
		stop        func()
	}
	for name, test := range map[string]struct {
		option  rsc.ConsumerOption
		trigger func(world)
		cause   error
	}{
		"timeout": {rsc.WithHandlerTimeout(2 * time.Second), func(world) {}, rsc.ErrHandlerTimeout},
		"skip": {rsc.JoinOptions(), func(w world) {
			// A skip is refused until the consumer has stored its first report.
			waitUntil(w.T, func() bool {
				_, err := w.group.Skip(w.Context(), "a", rsc.SkipOptions{Backlog: true, Cancel: true})
				return err == nil
			})
		}, rsc.ErrSkipped},
		"lost shard": {rsc.WithMemberID("first"), func(w world) {
			audit := strings.NewReader(`{"requestedBy": "test", "reason": "test"}`)
			member := w.coordinator + "/coord/v1/streams/orders/groups/g/members/first"
			request, err := http.NewRequest(http.MethodDelete, member, audit)
			must(w.T, err)
			request.Header.Set("Content-Type", "application/json")
			response, err := http.DefaultClient.Do(request)
			must(w.T, err)
			response.Body.Close()
		}, rsc.ErrShardLost},
		"end of the drain": {rsc.WithDrainTimeout(100 * time.Millisecond), func(w world) {
			w.stop()
		}, rsc.ErrShardLost},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			servers, orders := start(t)
			orders.Publish("a", 1)
			calls, causes, gate := make(chan int, 10), make(chan error, 1), make(chan struct{})
			handle := func(ctx context.Context, m *number) error {
				calls <- m.Data
				if m.Data == 1 && m.DeliveryCount == 1 {
					<-ctx.Done()
					causes <- context.Cause(ctx)
					<-gate
				}
				return nil
			}
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			result := consume(ctx, t, orders.Consumer(test.option), handle)
			receive(t, calls)

			test.trigger(world{t, servers.CoordinatorURL, orders.GroupClient(), stop})

			wantError(t, receive(t, causes), test.cause)
			if ctx.Err() != nil {
				must(t, receive(t, result))
				consume(t.Context(), t, orders.Consumer(), handle)
			}
			orders.Publish("a", 2)
			wantNothing(t, calls)
			close(gate)
			orders.WaitUntilConsumed()
		})
	}
}

func TestCancelledConsumerStartsNoCallAndLetsHandlersPublish(t *testing.T) {
	t.Parallel()
	type tenantKey struct{}
	servers, orders := start(t)
	invoices := servers.CreateStream("invoices", "g").Producer[any]()
	orders.Publish("a", 1)
	ctx, stop := context.WithCancel(context.WithValue(t.Context(), tenantKey{}, "acme"))
	defer stop()
	calls, gate, published := make(chan int, 10), make(chan struct{}), make(chan error, 10)
	consumer := orders.Consumer(rsc.WithDrainTimeout(patience))
	result := consume(ctx, t, consumer, func(ctx context.Context, m *number) error {
		calls <- m.Data
		<-gate
		_, err := invoices.Publish(ctx, m.Key, ctx.Value(tenantKey{}).(string))
		published <- err
		return err
	})
	receive(t, calls)

	stop()
	orders.Publish("b", 2)

	wantNothing(t, result)
	close(gate)
	must(t, receive(t, published))
	must(t, receive(t, result))
	if len(calls) > 0 {
		t.Errorf("message %d has started after the stop", <-calls)
	}
}

func TestHandlerThatDoesNotReturnHasFailed(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	orders.Publish("panic", 0)
	orders.Publish("exit", 0)
	orders.Publish("nil error", 0)
	var log syncBuffer
	lastErrors := make(chan string, 10)

	orders.Consume(func(_ context.Context, m *number) error {
		switch {
		case m.DeliveryCount > 1:
			lastErrors <- m.LastError
		case m.Key == "panic":
			panic("out of stock")
		case m.Key == "exit":
			runtime.Goexit()
		default:
			return (*fs.PathError)(nil)
		}
		return nil
	}, rsc.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))

	got := receive(t, lastErrors) + receive(t, lastErrors) + receive(t, lastErrors)
	wantTexts(t, got, "panic: out of stock", "runtime.Goexit", "nil pointer")
	if stacks := strings.Count(log.String(), "rsc_test.TestHandlerThatDoesNotReturnHasFailed"); stacks != 2 {
		t.Errorf("the log has %d stacks of the handler, want 2:\n%s", stacks, &log)
	}
	// These are the child process's lines.
	wantTexts(t, log.String(), `level=INFO`, `group=g`)
}

func TestPayloadThatDoesNotDecodeIsAFailedAttempt(t *testing.T) {
	t.Parallel()
	type order struct{ OwedCents int }
	_, orders := start(t)
	for _, data := range []string{`{"owedCents": 1200}`, `{"owedCents": 47.11}`, `{"owedCents"`} {
		orders.Publish("a", []byte(data))
	}
	withoutData := rsc.Outgoing[[]byte]{Key: "a", Fields: map[string]string{"x": ""}}
	_, err := orders.Producer[[]byte]().PublishMessage(t.Context(), withoutData)
	must(t, err)
	var handled []order

	orders.Consume(func(_ context.Context, m *rsc.Message[order]) error {
		handled = append(handled, m.Data)
		return nil
	}, rsc.WithMaxDeliveries(2))

	letters := orders.DeadLetters()
	if !slices.Equal(handled, []order{{1200}}) || len(letters) != 3 {
		t.Fatalf("handled %v, and gave up on %v", handled, letters)
	}
	for _, letter := range letters {
		_, err := letter.Decode[order]()
		wantError(t, err, rsc.ErrDecode)
		if letter.DeliveryCount != 2 || letter.LastError != err.Error() || strings.Contains(letter.LastError, "47.11") {
			t.Errorf("got the dead letter %+v", letter)
		}
	}
}

func TestBytesArriveAsTheyAre(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	// It is longer than the buffers for reading and writing.
	data := []byte(strings.Repeat("\xff\x00", 1<<20))
	before := time.Now().Add(-time.Second)
	orders.Publish("a", data)
	var got *rsc.Message[[]byte]

	orders.Consume(func(_ context.Context, m *rsc.Message[[]byte]) error {
		got = m
		return nil
	})

	if !slices.Equal(got.Data, data) || got.PublishedAt.Before(before) || got.PublishedAt.After(time.Now()) {
		t.Errorf("got %d bytes from %v", len(got.Data), got.PublishedAt)
	}
}

func TestInvalidOptionFailsOnlyItsClient(t *testing.T) {
	t.Parallel()
	servers, orders := start(t)
	handle := func(context.Context, []*number) error { return errors.New("it must not run") }
	healthy := orders.Consumer()
	result := consume(t.Context(), t, healthy, func(context.Context, *number) error { return nil })
	plainWithCA := rsc.RedisSettings{URLs: []string{servers.RedisURL}, CAFile: "ca.pem"}

	for text, options := range map[string][]rsc.ConsumerOption{
		"WithConcurrency":              {rsc.WithConcurrency(0)},
		"WithHandlerTimeout":           {rsc.WithHandlerTimeout(0)},
		"WithMemberID":                 {rsc.WithMemberID("")},
		"WithMaxMessages":              {rsc.WithMaxMessages(0)},
		"WithPerKey":                   {rsc.WithPerKey(), rsc.WithOrder(rsc.ByShard)},
		"RedisSettings.CAFile":         {rsc.WithRedisSettings(plainWithCA)},
		"WithReadAhead":                {rsc.WithReadAhead(-1)},
		"WithRetryDelay":               {rsc.WithRetryDelay(-time.Second)},
		"WithDrainTimeout":             {rsc.WithDrainTimeout(30)},
		"RedisSettings.ConnectTimeout": {rsc.WithRedisSettings(rsc.RedisSettings{ConnectTimeout: 5})},
		"WithCoordinatorCAFile":        {rsc.WithCoordinatorCAFile("\xff")},
		"WithKeyField":                 {rsc.WithKeyField("\xff")},
	} {
		options = append([]rsc.ConsumerOption{servers.Option()}, options...)
		err := rsc.ConsumeBatches(t.Context(), "orders", "g", handle, options...)
		wantError(t, err, rsc.ErrConfig, text)
	}
	_, err := orders.GroupClient().DeadLetters(t.Context(), "a", -1)
	wantError(t, err, rsc.ErrConfig)
	err = orders.Producer[int](rsc.WithPublishTimeout(10)).Start(t.Context())
	wantError(t, err, rsc.ErrConfig, "WithPublishTimeout: 10ns")

	waitUntil(t, func() bool { return healthy.Ready(t.Context()) == nil })
	if len(result) > 0 {
		t.Errorf("the healthy consumer has ended with %v", <-result)
	}
}

func TestEveryOptionAndCredentialIsAccepted(t *testing.T) {
	t.Parallel()
	_, orders := start(t)
	orders.Publish("a", 1)
	orders.Consume(func(context.Context, *number) error { return nil },
		rsc.WithCommandTimeout(5*time.Second), rsc.WithRetryFor(time.Hour), rsc.WithStalledAfter(time.Hour),
		rsc.WithAckMode(rsc.AckAuto), rsc.WithReadAhead(10), rsc.WithMaxBufferBytes(1<<20), rsc.WithMaxConnections(8))

	// The coordinator has no users, and ignores credentials.
	for _, credentials := range []rsc.Credentials{{}, rsc.Basic("app", "pw"), rsc.Token("token")} {
		_, err := orders.GroupClient(rsc.WithCredentials(credentials)).KeyStatus(t.Context(), "a")
		must(t, err)
	}
	err := orders.Producer[int](rsc.WithCredentials(rsc.TokenFile("/nowhere"))).Start(t.Context())
	if err == nil || !strings.Contains(err.Error(), "/nowhere") {
		t.Errorf("got %v for a missing token file", err)
	}
}
