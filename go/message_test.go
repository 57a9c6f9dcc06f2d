package rsc_test

import (
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"rsc.invalid/rsc"
	"rsc.invalid/rsc/rsctest"
)

type customer struct {
	ID     string `json:"id"`
	Strict int    `json:"strict,case:strict"`
	Cents  int64
	Wait   time.Duration
	Born   time.Time `json:"born"`
	Peers  map[string][]*customer
}

func decodeCustomer(data string) (customer, error) {
	envelope := rsc.Envelope{ID: "1-0@0", Fields: map[string]string{"data": data}}
	return envelope.Decode[customer]()
}

func TestPayloadsOfOtherLanguagesDecode(t *testing.T) {
	for data, want := range map[string]customer{
		`{"cents":1200}`:                               {Cents: 1200},
		`{"_id":"64f","id":"7"}`:                       {ID: "7"},
		`{"_id":"64f"}`:                                {},
		`{"strict":1,"STRICT":2}`:                      {Strict: 1},
		`{"id":"1","id":"2","cents":9007199254740993}`: {ID: "2", Cents: 9007199254740993},
		`{"id":"a\ud83d","other":"\udc00"}`:            {ID: "a\uFFFD"},
		`{"wait":1500}`:                                {Wait: 1500},
	} {
		if got, err := decodeCustomer(data); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %+v, %v", data, got, err)
		}
	}
}

func TestDurationIsWrittenInNanoseconds(t *testing.T) {
	if got := rsctest.NewMessage(t, "a", time.Second).Fields["data"]; got != "1000000000" {
		t.Errorf("got %s", got)
	}
}

func TestDecodeErrorNamesThePlaceButQuotesNoData(t *testing.T) {
	for data, want := range map[string]string{
		`{"born":"1990-02-03"}`:                "JSON string at /born does not fit time.Time",
		`{"peers":{"1990":[{"cents":19.90}]}}`: "JSON number at /peers/*/0/cents does not fit int64",
		`{"peers":{"1990":x}}`:                 "invalid JSON at byte 17",
		`{"id":"1990","ID":"2"}`:               "two names match the field /id",
		`{"id":"1","id":"2"} 1990`:             "invalid JSON",
	} {
		_, err := decodeCustomer(data)
		if !errors.Is(err, rsc.ErrDecode) || !strings.Contains(err.Error(), want) ||
			strings.Contains(err.Error(), "1990") {
			t.Errorf("%s: got %v, want %q", data, err, want)
		}
	}

	_, err := decodeCustomer(`{"born":"1990-02-03"}`)
	if _, ok := errors.AsType[*time.ParseError](err); !ok {
		t.Errorf("%v does not wrap its cause", err)
	}
}

func TestDecodeErrorExplainsAFaultOfTheType(t *testing.T) {
	envelope := rsc.Envelope{Fields: map[string]string{"data": `{"cents":1}`}}
	_, err := envelope.Decode[struct{ cents int }]()
	wantError(t, err, rsc.ErrDecode, "no exported fields")
}
