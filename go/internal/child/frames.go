package child

import (
	"bufio"
	"encoding/binary"
	jsonv1 "encoding/json"
	"encoding/json/v2"
	"errors"
	"io"
	"math"
	"strconv"
	"strings"
	"time"
)

// The kinds of frames.
const (
	kindJSON byte = iota
	kindCall
	kindDone
	kindPublish
	kindPublished
	kindDeadLetters
)

const (
	// MaxFrameBytes is the longest body that the child accepts. It exits at a longer one.
	MaxFrameBytes = 1 << 30
	// maxChildFrameBytes is the longest body that the child sends.
	maxChildFrameBytes = 500 << 20

	headerBytes = 5
	// absent is the length of an optional value that is not there.
	absent = math.MaxUint32
)

var (
	errInvalidFrame = errors.New("it has sent an invalid frame")
	errFrameTooLong = errors.New("it has announced a frame of over 500 MiB")
)

// Delivery has the fields of rsc.Envelope, which documents them.
type Delivery struct {
	Key                     string
	Fields                  map[string]string
	ID                      string
	EntryID                 string
	Shard                   int
	PublishedAt             time.Time
	DeliveryCount           int64
	FencingToken            int64
	LastError               string
	Traceparent, Tracestate string
}

// Publish is one call of a producer.
type Publish struct {
	Stamp                   Stamp
	Messages                []Outgoing
	Traceparent, Tracestate string
}

// Outgoing is a message to publish. It has no field "data" if Data is nil.
type Outgoing struct {
	Key    string
	Data   []byte
	Fields map[string]string
}

// EncodePayload returns the value of the field "data", or nil to leave that field out.
func EncodePayload[T any](payload *T) ([]byte, error) {
	if bytes, ok := any(payload).(*[]byte); ok {
		return *bytes, nil
	}
	return json.Marshal(payload, jsonv1.FormatDurationAsNano(true))
}

// Published has the fields of rsc.Published, which documents them.
type Published struct {
	Shard       int
	StreamKey   string
	ID, EntryID string
}

// Result is the outcome of one message, which has been published unless it has a Failure.
type Result struct {
	Published Published
	Failure   *Failure
}

// encoder appends frames to a buffer.
type encoder []byte

// begin starts a frame, and returns the argument for end.
func (e *encoder) begin(kind byte) int {
	*e = append(*e, 0, 0, 0, 0, kind)
	return len(*e)
}

func (e *encoder) end(bodyStart int) {
	binary.LittleEndian.PutUint32((*e)[bodyStart-headerBytes:], uint32(len(*e)-bodyStart))
}

func (e *encoder) count(n int) { *e = binary.LittleEndian.AppendUint32(*e, uint32(n)) }

func (e *encoder) id(id uint64) { *e = binary.LittleEndian.AppendUint64(*e, id) }

func (e *encoder) bytes[T string | []byte](value T) {
	e.count(len(value))
	*e = append(*e, value...)
}

func (e *encoder) optionalText(text string) {
	if text == "" {
		*e = binary.LittleEndian.AppendUint32(*e, absent)
		return
	}
	e.bytes(strings.ToValidUTF8(text, "\uFFFD"))
}

func (e *encoder) jsonFrame(object []byte) {
	defer e.end(e.begin(kindJSON))
	*e = append(*e, object...)
}

func (e *encoder) doneFrame(call uint64) {
	defer e.end(e.begin(kindDone))
	e.id(call)
}

func (e *encoder) publishFrame(id, client uint64, call Publish) {
	defer e.end(e.begin(kindPublish))
	e.id(id)
	e.id(client)
	e.id(call.Stamp.Seen)
	e.id(call.Stamp.SeenByAll)
	e.optionalText(call.Traceparent)
	e.optionalText(call.Tracestate)
	e.count(len(call.Messages))
	for _, message := range call.Messages {
		e.bytes(message.Key)
		if message.Data == nil {
			e.count(len(message.Fields))
		} else {
			e.count(len(message.Fields) + 1)
			e.bytes("data")
			e.bytes(message.Data)
		}
		for name, value := range message.Fields {
			e.bytes(name)
			e.bytes(value)
		}
	}
}

// readFrame returns the body as a string, so that the keys and fields in it need no copies.
func readFrame(input *bufio.Reader) (kind byte, body string, err error) {
	header, err := input.Peek(headerBytes)
	if err != nil {
		return 0, "", err
	}
	announced := binary.LittleEndian.Uint32(header)
	if announced > maxChildFrameBytes {
		return 0, "", errFrameTooLong
	}
	length, kind := int(announced), header[4]
	if frame, err := input.Peek(headerBytes + length); err == nil {
		body = string(frame[headerBytes:])
		_, err = input.Discard(len(frame))
		return kind, body, err
	}
	if _, err := input.Discard(headerBytes); err != nil {
		return 0, "", err
	}
	var large strings.Builder
	large.Grow(length)
	_, err = io.CopyN(&large, input, int64(length))
	return kind, large.String(), err
}

// decoder reads the values in a frame's body. Beyond its end, it sets err and returns zeros.
type decoder struct {
	rest string
	err  error
}

func (d *decoder) take(length int) string {
	if length > len(d.rest) {
		d.rest, d.err = "", errInvalidFrame
		return ""
	}
	value := d.rest[:length]
	d.rest = d.rest[length:]
	return value
}

func (d *decoder) integer(size int) uint64 {
	var padded [8]byte
	copy(padded[:], d.take(size))
	return binary.LittleEndian.Uint64(padded[:])
}

// count returns the length of a list, whose items take at least one byte each.
func (d *decoder) count() int {
	n := d.integer(4)
	if n > uint64(len(d.rest)) {
		d.err = errInvalidFrame
		return 0
	}
	return int(n)
}

// bytes returns an empty string for an optional value that is not there.
func (d *decoder) bytes() string {
	length := d.integer(4)
	if length == absent {
		return ""
	}
	return d.take(int(length))
}

func (d *decoder) deliveries() []Delivery {
	deliveries := make([]Delivery, d.count())
	for i := range deliveries {
		delivery := &deliveries[i]
		// Applications keep IDs and keys in maps, which must not keep the whole frame alive.
		delivery.ID = strings.Clone(d.bytes())
		delivery.EntryID, _, _ = strings.Cut(delivery.ID, "@")
		delivery.PublishedAt = timeOf(delivery.EntryID)
		delivery.Shard = int(d.integer(4))
		delivery.DeliveryCount = int64(d.integer(8))
		delivery.FencingToken = max(0, int64(d.integer(8)))
		delivery.Key = strings.Clone(d.bytes())
		delivery.LastError = d.bytes()
		delivery.Traceparent = d.bytes()
		delivery.Tracestate = d.bytes()
		fields := d.count()
		delivery.Fields = make(map[string]string, fields)
		for range fields {
			name := d.bytes()
			delivery.Fields[name] = d.bytes()
		}
	}
	return deliveries
}

func timeOf(entryID string) time.Time {
	digits, _, _ := strings.Cut(entryID, "-")
	// For a number beyond its range, this returns the largest one.
	milliseconds, _ := strconv.ParseInt(digits, 10, 64)
	return time.UnixMilli(milliseconds)
}

func (d *decoder) results() []Result {
	results := make([]Result, d.count())
	streamKeys := map[int]string{}
	for i := range results {
		if hasFailed := d.integer(1) == 1; hasFailed {
			d.err = errors.Join(d.err, json.Unmarshal([]byte(d.bytes()), &results[i].Failure))
			continue
		}
		published := &results[i].Published
		published.ID = d.bytes()
		published.EntryID, _, _ = strings.Cut(published.ID, "@")
		published.Shard = int(d.integer(4))
		if streamKey := d.bytes(); streamKey != "" {
			streamKeys[published.Shard] = streamKey
		}
		published.StreamKey = streamKeys[published.Shard]
	}
	return results
}
