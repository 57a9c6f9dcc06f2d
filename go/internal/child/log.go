package child

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// Log is the log of one client. The Rust client decides what to log, and at which level.
type Log struct {
	Stream string
	Group  string // of a consumer
	Logger *slog.Logger
}

func (l *Log) logger() *slog.Logger { return cmp.Or(l.Logger, slog.Default()) }

// line is a line of the child's standard error.
type line struct {
	Level   slog.Level                `json:"level"`
	Message string                    `json:"message"`
	Fields  map[string]jsontext.Value `json:",embed"`
}

func (p *Process) forwardLog() {
	defer close(p.logEnded)
	defer p.descriptors.log.Close()
	for lines := bufio.NewReader(p.descriptors.log); ; {
		text, err := lines.ReadString('\n')
		if text = strings.TrimSpace(text); text != "" {
			p.log(text)
		}
		if err != nil {
			return
		}
	}
}

func (p *Process) log(text string) {
	var parsed line
	// It is plain text if the child fails to start, or aborts.
	if json.Unmarshal([]byte(text), &parsed) != nil {
		for _, logger := range p.loggersFor("", "") {
			logger.Error("the rsc child process reported an error", "output", text)
		}
		return
	}
	var attributes []slog.Attr
	for _, name := range slices.Sorted(maps.Keys(parsed.Fields)) {
		if name != "timestamp" && name != "target" {
			attributes = append(attributes, slog.Any(name, parsed.field(name)))
		}
	}
	stream, _ := parsed.field("stream").(string)
	group, _ := parsed.field("group").(string)
	for _, logger := range p.loggersFor(stream, group) {
		logger.LogAttrs(context.Background(), parsed.Level, parsed.Message, attributes...)
	}
}

// field returns nil if there is no such field.
func (l *line) field(name string) (value any) {
	if integer, err := strconv.ParseInt(string(l.Fields[name]), 10, 64); err == nil {
		return integer
	}
	_ = json.Unmarshal(l.Fields[name], &value)
	return value
}

// loggersFor returns each logger of the named clients once. A line that names no client, such as one
// about a connection, may concern any of them.
func (p *Process) loggersFor(stream, group string) []*slog.Logger {
	p.mu.Lock()
	defer p.mu.Unlock()
	named, all := map[*slog.Logger]bool{}, map[*slog.Logger]bool{}
	for _, client := range p.clients {
		all[client.logger()] = true
		if client.Stream == stream && client.Group == group {
			named[client.logger()] = true
		}
	}
	switch {
	case len(named) > 0:
		return slices.Collect(maps.Keys(named))
	case len(all) > 0:
		return slices.Collect(maps.Keys(all))
	default:
		return []*slog.Logger{p.lastClient.logger()}
	}
}
