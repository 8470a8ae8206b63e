package cacheservice

import (
	"encoding/json"
	"testing"
	"time"

	driver "cacheservice/driver/v1"
)

func TestValuesAreComparedDecoded(t *testing.T) {
	client := &Client{}
	raw, message := Typed[json.RawMessage](client), Proto[*driver.HeldLease](client)
	for _, c := range []struct {
		values         comparer
		cached, loaded string
		want           bool
	}{
		{raw, `{"a": [1.0, null], "b": 9007199254740993}`, `{"b":9007199254740993,"a":[1,null]}`, true},
		{raw, `9007199254740993`, `9007199254740992`, false},
		{raw, `{"a":null}`, `{"b":null}`, false},
		{raw, `0`, `"0"`, false},
		{raw, `"a"`, `["a"]`, false},
		{Typed[time.Time](client), `"2026-01-01T00:00:00.000+00:00"`, `"2026-01-01T00:00:00Z"`, true},
		{message, "\x12\x01t\x0a\x01k", "\x0a\x01k\x12\x01t", true},
		{message, "\x0a\x01k", "\x0a\x01l", false},
	} {
		if got := c.values.areEqual([]byte(c.cached), []byte(c.loaded)); got != c.want {
			t.Errorf("%q and %q: got %v", c.cached, c.loaded, got)
		}
	}
}
