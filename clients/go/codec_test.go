package cacheservice_test

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"math/big"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	. "cacheservice"
	driver "cacheservice/driver/v1"
)

type audit struct {
	By string
	ID int
}

type event struct {
	time.Time
	Name string
}

type order struct {
	audit
	ID       int64
	At       time.Time
	Total    *big.Int
	Extra    map[string]any
	Problem  error
	internal int
	cached   int `json:"-"`
}

func TestValueComesBackAsItWas(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		want := order{By: "Ada", ID: 1<<62 + 1, At: time.Unix(5, 0).UTC(), Total: big.NewInt(7), Extra: map[string]any{"n": 0.1 + 1e15}}
		given := want
		given.cached = 1
		must(Typed[order](f.client).Set(f.ctx, f.key, given))
		f.equal(must(Typed[order](f.client).Get(f.ctx, f.key)), want)
	})
}

func TestValueThatJSONWouldChangeIsRefused(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		for why, value := range map[string]order{
			"interface error":   {Problem: errors.New("declined")},
			"unexported field":  {internal: 1},
			"not UTF-8":         {audit: audit{By: "\xff"}},
			"would round it":    {Extra: map[string]any{"id": []int64{1<<62 + 1}}},
			"hidden field":      {audit: audit{ID: 1}},
			"only the embedded": {Extra: map[string]any{"event": event{time.Unix(5, 0), "paid"}}},
			"big.Int":           {Extra: map[string]any{"total": *big.NewInt(7)}},
			"use Proto":         {Extra: map[string]any{"request": &driver.GetRequest{}}},
		} {
			f.equal(must(Typed[order](f.client).GetOrLoad(f.ctx, why, func(context.Context) (order, error) { return value, nil })), value)
			f.is(errorOf(f.client.Get(f.ctx, why)), ErrCacheMiss)
			_, err := Typed[order](f.client).Set(f.ctx, why, value)
			f.is(err, ErrInvalidArgument)
			f.equal([]any{why, strings.Contains(err.Error(), why)}, []any{why, true})
		}
	})
}

type writeOnly struct{}

func (writeOnly) MarshalJSON() ([]byte, error) { return []byte(`"text"`), nil }

func TestLoadedValueThatCannotBeReadBackIsLoggedAndNotStored(t *testing.T) {
	simulate(t, func(f fixture, n *network) {
		config, log := n.Config(), &strings.Builder{}
		config.Logger = slog.New(slog.NewTextHandler(log, nil))
		cache := Typed[writeOnly](newFixture(f.T, config).client)
		must(cache.GetOrLoad(f.ctx, f.key, func(context.Context) (writeOnly, error) { return writeOnly{}, nil }))
		f.equal(strings.Contains(log.String(), "read back"), true)
		f.equal(f.isMissing(), true)
	})
}

func TestJSONThatWouldBeReadAsAnotherValueIsUndecodable(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		for _, stored := range []string{`null`, `{"Extra":{"id":1234567890123456789}}`, "{\"By\":\"\xff\"}"} {
			must(f.client.Set(f.ctx, f.key, []byte(stored)))
			f.is(errorOf(Typed[order](f.client).Get(f.ctx, f.key)), ErrUndecodable)
		}
		must(f.client.Set(f.ctx, f.key, []byte("1234567890123456789")))
		f.equal(must(Typed[json.Number](f.client).Get(f.ctx, f.key)), json.Number("1234567890123456789"))
	})
}

func TestProto(t *testing.T) {
	simulate(t, func(f fixture, _ *network) {
		requests := Proto[*driver.SetRequest](f.client)
		for _, message := range []*driver.SetRequest{{}, {Condition: &driver.SetRequest_IfVersion{IfVersion: 1<<63 + 1}}} {
			must(requests.Set(f.ctx, f.key, message))
			f.equal(proto.Equal(must(requests.Get(f.ctx, f.key)), message), true)
		}
		f.is(errorOf(requests.Set(f.ctx, f.key, nil)), ErrInvalidArgument)
	})
}
