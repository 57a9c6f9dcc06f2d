// Delivery stands in for "rsc consume --log -" in the random delivery test.
//
// The library has no callbacks for shards. In this log, a shard's session therefore begins with the
// first call that has its fencing token.
package main

import (
	"context"
	"encoding/json/v2"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"rsc.invalid/rsc"
)

type message = rsc.Message[[]byte]

type session struct {
	firstToken, lastToken int64
	lastStart             time.Time
	running               map[*message]context.Context
}

type worker struct {
	memberID     string
	handlerDelay time.Duration
	failEvery    int64
	attempts     atomic.Int64

	mu       sync.Mutex
	sessions map[int]*session
}

// The arguments are "consume STREAM GROUP", and then flags.
func main() {
	w := &worker{sessions: map[int]*session{}}
	options := w.parseFlags(os.Args[4:])
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := rsc.Consume(ctx, os.Args[2], os.Args[3], w.handle, options...); err != nil {
		log.Fatal(err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for shard := range w.sessions {
		w.endSession(shard)
	}
}

func (w *worker) parseFlags(arguments []string) (options []rsc.ConsumerOption) {
	flags := flag.NewFlagSet("consume", flag.ExitOnError)
	flags.String("log", "-", "")
	flags.StringVar(&w.memberID, "member-id", "", "")
	flags.DurationVar(&w.handlerDelay, "handler-delay", 0, "")
	flags.Int64Var(&w.failEvery, "fail-every", 0, "")
	user := flags.String("user", "", "")
	redis := flags.String("redis-url", "", "")
	var coordinators []string
	flags.Func("coordinator", "", func(url string) error {
		coordinators = append(coordinators, url)
		return nil
	})
	asText := func(text string) (string, error) { return text, nil }
	flags.Func("tenant-separator", "", adding(&options, asText, rsc.WithTenantSeparator))
	flags.Func("concurrency", "", adding(&options, strconv.Atoi, rsc.WithConcurrency))
	flags.Func("max-deliveries", "", adding(&options, strconv.Atoi, rsc.WithMaxDeliveries))
	flags.Func("retry-delay", "", adding(&options, time.ParseDuration, rsc.WithRetryDelay))
	flags.Func("retry-for", "", adding(&options, time.ParseDuration, rsc.WithRetryFor))
	flags.Func("handoff-wait", "", adding(&options, time.ParseDuration, rsc.WithHandoffWait))
	_ = flags.Parse(arguments) // It exits on an error.
	credentials := rsc.WithCredentials(rsc.Login(*user, os.Getenv("RSC_PASSWORD")))
	servers := rsc.JoinOptions(rsc.WithCoordinator(coordinators...), rsc.WithRedis(*redis), credentials)
	return append(options, rsc.WithMemberID(w.memberID), servers)
}

// adding returns the function of a flag that becomes an option.
func adding[T any](
	options *[]rsc.ConsumerOption, parse func(string) (T, error), with func(T) rsc.ConsumerOption,
) func(string) error {
	return func(text string) error {
		value, err := parse(text)
		*options = append(*options, with(value))
		return err
	}
}

func (w *worker) handle(ctx context.Context, m *message) error {
	s, err := w.logStart(ctx, m)
	if err != nil {
		return err
	}
	err = w.work(ctx, m)
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(s.running, m)
	// As in rsc consume, a cancelled call has no outcome.
	if ctx.Err() == nil && err == nil {
		w.logCall("handled", time.Now(), m)
	} else if ctx.Err() == nil {
		w.logCall("failed", time.Now(), m)
	}
	return err
}

func (w *worker) work(ctx context.Context, m *message) error {
	select {
	case <-time.After(w.handlerDelay):
	case <-ctx.Done():
		return ctx.Err()
	}
	if w.failEvery > 0 && w.attempts.Add(1)%w.failEvery == 0 && m.DeliveryCount == 1 {
		return errors.New("--fail-every")
	}
	return nil
}

func (w *worker) logStart(ctx context.Context, m *message) (*session, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.sessions[m.Shard]
	if s != nil && m.FencingToken < s.firstToken {
		return nil, errors.New("the shard was lost")
	}
	// A token also rises within a session, if the shard is granted again while its calls go on.
	if s != nil && m.FencingToken > s.lastToken && !s.hasLiveCall() {
		w.endSession(m.Shard)
		s = nil
	}
	now := time.Now()
	if s == nil {
		s = &session{firstToken: m.FencingToken, running: map[*message]context.Context{}}
		w.sessions[m.Shard] = s
		w.log("assigned", now, map[string]any{"shard": m.Shard, "fencingToken": m.FencingToken})
	}
	s.lastToken = max(s.lastToken, m.FencingToken)
	s.lastStart = now
	s.running[m] = ctx
	w.logCall("delivered", now, m)
	return s, nil
}

func (s *session) hasLiveCall() bool {
	for _, ctx := range s.running {
		if ctx.Err() == nil {
			return true
		}
	}
	return false
}

func (w *worker) endSession(shard int) {
	s := w.sessions[shard]
	delete(w.sessions, shard)
	w.log("revoked", s.lastStart, map[string]any{"shard": shard, "fencingToken": s.lastToken})
}

func (w *worker) logCall(event string, at time.Time, m *message) {
	sequence, err := strconv.Atoi(m.Fields["sequence"])
	if err != nil {
		log.Fatal(err)
	}
	w.log(event, at, map[string]any{
		"shard": m.Shard, "fencingToken": m.FencingToken, "id": m.EntryID, "key": m.Key,
		"deliveries": m.DeliveryCount, "sequence": sequence,
	})
}

func (w *worker) log(event string, at time.Time, fields map[string]any) {
	fields["event"], fields["atUs"], fields["member"] = event, at.UnixMicro(), w.memberID
	line, err := json.Marshal(fields)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", line)
}
