// Conformance is the worker of the conformance suite (docs/internals/delivery-tests.md).
package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"rsc.invalid/rsc"
)

type object = map[string]any

type command struct {
	Command, Stream, Group string
	Options                options
	Batches                *struct {
		MaxMessages int
		PerKey      bool
	}
	Messages []struct {
		Key    []byte
		Data   jsontext.Value
		Fields map[string][]byte
	}
	Traceparent string
	Key         []byte
	Cancel      bool
	Data        jsontext.Value
	Padding     int
}

var anyCase = json.MatchCaseInsensitiveNames(true)

var output = log.New(os.Stdout, "", 0)

func emit(kind string, value any) {
	line, err := json.Marshal(object{kind: value}, jsontext.AllowInvalidUTF8(true))
	if err != nil {
		log.Fatal(err)
	}
	output.Print(string(line))
}

func main() {
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<30)
	for lines.Scan() {
		c := command{Stream: "orders", Group: "g"}
		if err := json.Unmarshal(lines.Bytes(), &c, anyCase); err != nil {
			log.Fatal(err)
		}
		reply, err := c.execute(context.Background())
		if err != nil {
			emit("error", err.Error())
			reply = describeError(err)
		}
		emit("reply", reply)
		if c.Command == "consume" {
			return
		}
	}
}

func (c *command) execute(ctx context.Context) (any, error) {
	switch c.Command {
	case "consume":
		return c.consume(ctx)
	case "publish":
		return c.publish(ctx)
	case "beginPublish":
		c.beginPublish(ctx)
		return object{}, nil
	case "awaitPublishes":
		return awaitPublishes(), nil
	default:
		return c.operate(ctx)
	}
}

func (c *command) consume(ctx context.Context) (any, error) {
	// The signals stay caught, so that a second one cannot end the process before its reply.
	ctx, _ = signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	h := &handler{stop: stop}
	options := c.Options.as[rsc.ConsumerOption]()
	var report rsc.StopReport
	var err error
	if c.Batches == nil {
		report, err = rsc.NewConsumer(c.Stream, c.Group, options...).Run(ctx, h.handleOne)
	} else {
		options = append(options, rsc.WithMaxMessages(c.Batches.MaxMessages))
		if c.Batches.PerKey {
			options = append(options, rsc.WithPerKey())
		}
		report, err = rsc.NewConsumer(c.Stream, c.Group, options...).RunBatches(ctx, h.handle)
	}
	return object{"drained": report.Drained, "abandoned": report.Abandoned}, err
}

// fixedTrace is a tracer for a producer.
type fixedTrace struct {
	rsc.Tracer
	traceparent string
}

func (f fixedTrace) TraceContext(context.Context) (string, string) { return f.traceparent, "" }

func (c *command) publish(ctx context.Context) (any, error) {
	options := append(c.Options.as[rsc.ProducerOption](), rsc.WithTracer(fixedTrace{traceparent: c.Traceparent}))
	producer := rsc.NewProducer[jsontext.Value](c.Stream, options...)
	defer producer.Close()
	var messages []rsc.Outgoing[jsontext.Value]
	for _, message := range c.Messages {
		fields := map[string]string{}
		for name, value := range message.Fields {
			fields[name] = string(value)
		}
		outgoing := rsc.Outgoing[jsontext.Value]{Key: string(message.Key), Data: message.Data, Fields: fields}
		messages = append(messages, outgoing)
	}
	if len(messages) > 1 {
		_, err := producer.PublishBatch(ctx, messages)
		return nil, err
	}
	p, err := producer.PublishMessage(ctx, messages[0])
	return []object{{"shard": p.Shard, "streamKey": p.StreamKey, "id": p.ID, "entryId": p.EntryID}}, err
}

// concurrent has the producer whose calls the worker makes without waiting for them, and their outcomes.
var concurrent struct {
	producer *rsc.Producer[jsontext.Value]
	outcomes []chan error
}

func (c *command) beginPublish(ctx context.Context) {
	if concurrent.producer == nil {
		concurrent.producer = rsc.NewProducer[jsontext.Value](c.Stream, c.Options.as[rsc.ProducerOption]()...)
	}
	fields := map[string]string{"padding": strings.Repeat("x", c.Padding)}
	message := rsc.Outgoing[jsontext.Value]{Key: string(c.Key), Data: c.Data, Fields: fields}
	outcome := make(chan error, 1)
	concurrent.outcomes = append(concurrent.outcomes, outcome)
	go func() {
		_, err := concurrent.producer.PublishMessage(ctx, message)
		outcome <- err
	}()
}

func awaitPublishes() []any {
	results := make([]any, len(concurrent.outcomes))
	for i, outcome := range concurrent.outcomes {
		if err := <-outcome; err != nil {
			results[i] = describeError(err)
		}
	}
	concurrent.outcomes = nil
	return results
}

func (c *command) operate(ctx context.Context) (any, error) {
	group := rsc.NewGroup(c.Stream, c.Group, c.Options.as[rsc.GroupOption]()...)
	defer group.Close()
	key := string(c.Key)
	switch c.Command {
	case "status":
		s, err := group.KeyStatus(ctx, key)
		hasNext := !s.NextAttemptAt.IsZero()
		return object{"state": s.State, "waiting": s.Waiting, "attempts": s.Attempts, "hasNextAttempt": hasNext}, err
	case "retry":
		retried, err := group.Retry(ctx, key)
		return retried.Count, err
	case "skip":
		skipped, err := group.Skip(ctx, key, rsc.SkipOptions{Backlog: true, Cancel: c.Cancel})
		return skipped.Count, err
	case "deadLetters":
		letters, err := group.DeadLetters(ctx, key, 100)
		var described []object
		for _, letter := range letters {
			data, decodeErr := letter.Decode[jsontext.Value]()
			err = cmp.Or(err, decodeErr)
			described = append(described, describe(&message{Envelope: letter, Data: data}))
		}
		return described, err
	default:
		return group.Redrive(ctx, key)
	}
}

func describeError(err error) object {
	publishErr, isOfPublish := errors.AsType[*rsc.PublishError](err)
	if !isOfPublish || len(publishErr.Messages) == 0 {
		return object{"class": classOf(err), "isRetryable": isOfPublish && publishErr.Retryable}
	}
	results := make([]any, len(publishErr.Messages))
	for i, failure := range publishErr.Messages {
		if failure != nil {
			results[i] = classOf(failure)
		}
	}
	return object{"results": results}
}

func classOf(err error) string {
	for _, class := range []struct {
		err  error
		name string
	}{
		{rsc.ErrConfig, "ConfigError"},
		{rsc.ErrStart, "StartError"},
		{rsc.ErrAuthentication, "AuthenticationError"},
		{rsc.ErrRejected, "RejectedError"},
		{rsc.ErrCoordinator, "CoordinatorError"},
		{rsc.ErrChildProcess, "SidecarError"},
		{rsc.ErrIndeterminate, "IndeterminateError"},
		{rsc.ErrUnavailable, "UnavailableError"},
		{rsc.ErrRouting, "RoutingError"},
		{rsc.ErrRedisFull, "OutOfMemoryError"},
		{rsc.ErrInvalidMessage, "InvalidMessageError"},
	} {
		if errors.Is(err, class.err) {
			return class.name
		}
	}
	return "PublishError"
}
