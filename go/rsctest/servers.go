// Package rsctest tests handlers and producers against private servers, without Docker.
//
// It needs rsc, and redis-server or valkey-server, on the PATH. It neither reads nor changes the
// RSC_* variables, so tests may run in parallel. Its own clients ignore those variables. A client
// that your code creates needs [Servers.Option], or it uses the servers that the variables name.
//
//	func TestBilling(t *testing.T) {
//		t.Parallel()
//		orders := rsctest.Start(t).CreateStream("order-events", "billing")
//		orders.Publish("customer-7", Order{Cents: 1200})
//		orders.Consume(rsctest.Repeat(t, billing.Handle))
//		// Check the handler's effect here.
//	}
//
// Like [testing.TB.Fatal], its methods must be called from the test's own goroutine.
package rsctest

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json/v2"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/internal/child"
)

// Config says how to start the servers. A field with its zero value has its default.
type Config struct {
	// Program is the path of rsc. Default: the one on the PATH.
	Program string
	// RedisServer is the Redis program. Default: redis-server or valkey-server on the PATH.
	RedisServer string
	// Coordinator is the coordinator's configuration, as TOML.
	Coordinator string
	// Shards is the number of shards of each stream. Default: 4.
	Shards int
	// Timeout is how long a group may take to consume a stream. Default: 10 s.
	Timeout time.Duration
}

// Servers are an empty Redis and a coordinator without authentication, on free loopback ports. They
// end with the test, even if its process is killed.
type Servers struct {
	CoordinatorURL, RedisURL string

	t      testing.TB
	config Config
	logger *slog.Logger
}

// Start starts servers with the default [Config].
func Start(t testing.TB) *Servers {
	t.Helper()
	return Config{}.Start(t)
}

// Start starts the servers, and waits until they are ready.
func (c Config) Start(t testing.TB) *Servers {
	t.Helper()
	c.Program = privateLink(t, cmp.Or(c.Program, child.DefaultProgram))
	c.Shards = cmp.Or(c.Shards, 4)
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	command := child.Command(context.Background(), c.Program, "dev", "--for-tests="+c.Coordinator)
	if c.RedisServer != "" {
		command.Args = append(command.Args, "--redis-server="+c.RedisServer)
	}
	var diagnostics bytes.Buffer
	command.Stderr = &diagnostics
	input, err := command.StdinPipe()
	check(t, err)
	output, err := command.StdoutPipe()
	check(t, err)
	check(t, command.Start())
	stop := sync.OnceValue(func() error {
		// The servers stop at the end of their input.
		input.Close()
		return command.Wait()
	})
	t.Cleanup(func() { _ = stop() })

	urls, _ := bufio.NewReader(output).ReadString('\n')
	coordinator, redis, ok := strings.Cut(strings.TrimSpace(urls), " ")
	if !ok {
		t.Fatalf("rsctest: failed to start the servers: %v\n%s", stop(), &diagnostics)
	}
	logger := slog.New(slog.NewTextHandler(newTestOutput(t), nil))
	return &Servers{CoordinatorURL: coordinator, RedisURL: redis, t: t, config: c, logger: logger}
}

// privateLink returns a path of the program that no other test has. Clients with the same path share
// a child process, in which the logs of parallel tests with the same stream would mix.
func privateLink(t testing.TB, program string) string {
	t.Helper()
	path, err := exec.LookPath(program)
	if err != nil {
		t.Fatalf("rsctest: %v; put rsc %s on the PATH, or set Config.Program", err, rsc.Version)
	}
	path, err = filepath.Abs(path)
	check(t, err)
	link := filepath.Join(t.TempDir(), "rsc")
	check(t, os.Symlink(path, link))
	return link
}

// Option points a client at these servers, has it ignore the environment, and logs to the test. Pass
// it to the code that creates your clients.
func (s *Servers) Option() rsc.Option {
	return rsc.JoinOptions(
		rsc.WithEnvironment(nil),
		rsc.WithCoordinator(s.CoordinatorURL),
		rsc.WithRedis(s.RedisURL),
		rsc.WithProgram(s.config.Program),
		rsc.WithLogger(s.logger),
	)
}

// CreateStream creates a stream with one group.
func (s *Servers) CreateStream(name, group string) *Stream {
	s.t.Helper()
	body, err := json.Marshal(map[string]any{
		"initialShardCount": s.config.Shards,
		"consumerGroups":    []string{group},
		"requestedBy":       "test",
		"reason":            "test",
	})
	check(s.t, err)
	// The test may have replaced the default transport.
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: time.Minute}
	address := s.CoordinatorURL + "/coord/v1/streams/" + url.PathEscape(name)
	response, err := client.Post(address, "application/json", bytes.NewReader(body))
	check(s.t, err)
	defer response.Body.Close()
	if response.StatusCode >= http.StatusMultipleChoices {
		text, _ := io.ReadAll(response.Body)
		s.t.Fatalf("rsctest: failed to create %s: %s", name, text)
	}
	return newStream(s, name, group)
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("rsctest: %v", err)
	}
}

// testOutput drops what a client logs after the test's end, at which the test's own writer panics.
type testOutput struct {
	mu     sync.Mutex
	writer io.Writer
}

func newTestOutput(t testing.TB) *testOutput {
	output := &testOutput{writer: t.Output()}
	t.Cleanup(func() {
		output.mu.Lock()
		defer output.mu.Unlock()
		output.writer = io.Discard
	})
	return output
}

func (o *testOutput) Write(line []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.writer.Write(line)
}
