// Application is the application in Go, on rsc or NATS JetStream. trial.py describes its input and output.
//
// Usage: application rsc|nats publish|flood|consume
package main

import (
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"
)

const progressEvery = 1000

type order struct {
	Amount  int64   `json:"amount,omitzero"`
	Seconds float64 `json:"seconds,omitzero"`
	Fails   bool    `json:"fails,omitzero"`
	SentAt  float64 `json:"sentAt,omitzero"`
}

type message struct {
	key   string
	order order
}

// UnmarshalJSON reads [key, order].
func (m *message) UnmarshalJSON(text []byte) error {
	var pair [2]jsontext.Value
	if err := json.Unmarshal(text, &pair); err != nil {
		return err
	}
	return errors.Join(json.Unmarshal(pair[0], &m.key), json.Unmarshal(pair[1], &m.order))
}

// client is what the application needs of a library.
type client interface {
	// publish returns once the whole batch is confirmed.
	publish(ctx context.Context, batch []message) error
	consume(ctx context.Context, handle func(order) error) error
}

var handled atomic.Int64

func handle(o order) error {
	var startedAt float64
	if o.SentAt != 0 {
		startedAt = now()
	}
	time.Sleep(time.Duration(o.Seconds * float64(time.Second)))
	if o.Fails {
		return errors.New("this release cannot handle the order")
	}
	if o.SentAt != 0 {
		report("probe", o.SentAt, startedAt)
	}
	if count := handled.Add(1); count == 1 || count%progressEvery == 0 {
		report("progress", count, now())
	}
	return nil
}

func now() float64 { return float64(time.Now().UnixMicro()) / 1e6 }

func report(event string, subject any, moment float64) {
	fmt.Printf("[%q, %v, %v]\n", event, subject, moment)
}

func main() {
	if err := run(context.Background(), os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, system, role string) error {
	concurrency, err := strconv.Atoi(os.Getenv("CONCURRENCY"))
	if err != nil {
		return err
	}
	var c client = newRSC(concurrency)
	if system == "nats" {
		if c, err = newNATS(ctx, concurrency); err != nil {
			return err
		}
	}
	if role == "consume" {
		return c.consume(ctx, handle)
	}
	for lines := jsontext.NewDecoder(os.Stdin); ; {
		var batch []message
		if err := json.UnmarshalDecode(lines, &batch); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		for published := len(batch); ; published += len(batch) {
			if err := c.publish(ctx, batch); err != nil {
				return err
			}
			if role != "flood" {
				break
			}
			report("progress", published, now())
		}
	}
}
