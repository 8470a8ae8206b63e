// Adapter makes the client's calls for the conformance tests. clients/conformance/README.md describes its protocol.
package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"cacheservice"
	pb "cacheservice/v1"
)

type request struct {
	ID, Call, Limit                        int
	Op, Key, Tag, Prefix, Token            string
	Targets, Keys, Tags                    []string
	Value                                  json.RawMessage
	Values                                 json.RawMessage // An object, or in a scan a boolean.
	Error                                  *string
	To, Nested, Read, Name                 string
	Tenant, Becomes                        string
	Wait, Background, Message, Unencodable bool
	Deaf, Hold                             bool

	collectionArguments
	Topic        string
	Subscription int

	Delta         json.Number
	IfVersion     *uint64 `json:"if_version,string"`
	IfAbsent      bool    `json:"if_absent"`
	IfPresent     bool    `json:"if_present"`
	CAFile        string  `json:"ca_file"`
	ErrorKind     string  `json:"error_kind"`
	OutageText    string  `json:"outage_text"`
	AnswerText    string  `json:"answer_text"`
	CompressAbove int     `json:"compress_above"`
	Timeout       int     `json:"timeout_ms"`
	LoadTimeout   int     `json:"wait_ms"`
	Period        int     `json:"period_ms"`
	TTL           *int    `json:"ttl_ms"`
	Stale         int     `json:"stale_ms"`
	StaleIfError  int     `json:"stale_if_error_ms"`
	AbsentTTL     int     `json:"absent_ttl_ms"`
	Deadline      int     `json:"deadline_ms"`
	Over          int     `json:"over_ms"`

	NearCache json.RawMessage `json:"near_cache"`
	Tenants   *struct{ Shared []string }
}

type tenantKey struct{}

// caller is immutable, because the client loads nothing in the background otherwise.
type caller struct {
	id     int
	tenant string
}

// became has the tenants that loaders have changed to, by the ids of their requests.
var became sync.Map

func tenantOf(ctx context.Context) string {
	own, _ := ctx.Value(tenantKey{}).(caller)
	if tenant, ok := became.Load(own.id); ok {
		return tenant.(string)
	}
	return own.tenant
}

// loaderError wraps a real error of the kind that the runner has asked for.
type loaderError struct {
	text  string
	cause error
}

func (e loaderError) Error() string { return e.text }
func (e loaderError) Unwrap() error { return e.cause }

// statusError is how an application reports an HTTP status, since net/http has no error for it.
type statusError int

func (e statusError) Error() string   { return http.StatusText(int(e)) }
func (e statusError) StatusCode() int { return int(e) }

// sqlError is like those of pgx and lib/pq.
type sqlError string

func (e sqlError) Error() string    { return "SQLSTATE " + string(e) }
func (e sqlError) SQLState() string { return string(e) }

// statusWrapper is a status that has a cause.
type statusWrapper struct {
	statusError
	cause error
}

func (e statusWrapper) Unwrap() error { return e.cause }

func errorOf(kind string) error {
	if outer, cause, ok := strings.Cut(kind, "<"); ok {
		return statusWrapper{errorOf(outer).(statusError), errorOf(cause)}
	}
	switch kind, detail, _ := strings.Cut(kind, ":"); kind {
	case "timeout":
		return context.DeadlineExceeded
	case "connection":
		closed, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			log.Fatal(err)
		}
		closed.Close()
		_, err = net.Dial("tcp", closed.Addr().String())
		return err
	case "sql":
		return sqlError(detail)
	case "no_rows":
		return sql.ErrNoRows
	case "http":
		number, _ := strconv.Atoi(detail)
		return statusError(number)
	case "grpc":
		return status.Error(codes.Code(code.Code_value[detail]), detail)
	}
	return errors.New("a plain error")
}

// hiddenDeadline ends a wait, but does not make the client less patient with a slow node.
type hiddenDeadline struct{ context.Context }

func (hiddenDeadline) Deadline() (time.Time, bool) { return time.Time{}, false }

type adapter struct {
	client                                 atomic.Pointer[cacheservice.Client]
	cancels, loaders, locks, subscriptions sync.Map
	output                                 sync.Mutex
}

func main() {
	a, input := &adapter{}, json.NewDecoder(os.Stdin)
	for {
		var r request
		if err := input.Decode(&r); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		ctx, cancel := context.WithCancel(context.WithValue(context.Background(), tenantKey{}, caller{r.ID, r.Tenant}))
		a.cancels.Store(r.ID, cancel)
		go func() {
			defer a.cancels.Delete(r.ID)
			switch result, err := a.execute(ctx, r); {
			case err == nil:
				a.write(map[string]any{"id": r.ID, "result": result})
			case err == cacheservice.ErrCacheMiss, errors.Is(err, cacheservice.ErrNotFound), err == cacheservice.ErrConflict, err == cacheservice.ErrLockBusy:
				a.write(map[string]any{"id": r.ID})
			default:
				if own, ok := errors.AsType[loaderError](err); ok {
					err = own
				}
				a.write(map[string]any{"id": r.ID, "error": reason(err), "message": err.Error()})
			}
		}()
	}
}

func (a *adapter) write(message map[string]any) {
	a.output.Lock()
	defer a.output.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(message); err != nil {
		log.Fatal(err)
	}
}

func (a *adapter) execute(ctx context.Context, r request) (any, error) {
	client := a.client.Load()
	cache := cacheservice.Typed[json.RawMessage](client)
	if strings.Contains(r.Op, ".") {
		return a.onCollection(ctx, r)
	}
	switch r.Op {
	case "open":
		return nil, a.open(r)
	case "close":
		return nil, client.Close()
	case "get":
		return cache.Get(ctx, r.Key)
	case "set":
		version, err := cache.Set(ctx, r.Key, r.Value, r.options()...)
		return fmt.Sprint(version), err
	case "delete":
		if r.IfVersion != nil {
			return cache.CompareAndDelete(ctx, r.Key, *r.IfVersion)
		}
		return cache.Delete(ctx, r.Key)
	case "touch":
		return cache.Touch(ctx, r.Key, ms(*r.TTL))
	case "increment":
		sum, err := client.Increment(ctx, r.Key, must(r.Delta.Int64()), 0)
		return fmt.Sprint(sum), err
	case "get_many":
		return cache.GetMany(ctx, r.Keys...)
	case "set_many":
		return nil, cache.SetMany(ctx, parse[object](r.Values), r.options()...)
	case "delete_many":
		return cache.DeleteMany(ctx, r.Keys...)
	case "invalidate_tag":
		return client.InvalidateTag(ctx, r.Tag, cacheservice.Over(ms(r.Over)))
	case "invalidate_prefix":
		return client.InvalidatePrefix(ctx, r.Prefix, cacheservice.Over(ms(r.Over)))
	case "invalidate_tenant":
		return client.InvalidateTenant(ctx, r.Name)
	case "rate_limit":
		decision, err := client.RateLimit(ctx, r.Key, cacheservice.Limit{Rate: r.Limit, Period: ms(r.Period)}, 1)
		return map[string]any{"allowed": decision.Allowed, "remaining": decision.Remaining}, err
	case "lock":
		acquire := client.TryLock
		if r.Wait {
			acquire = client.Lock
		}
		lock, err := acquire(ctx, r.Key, ms(*r.TTL))
		if err != nil {
			return nil, err
		}
		a.locks.Store(r.Key, lock)
		return fmt.Sprint(lock.Token()), nil
	case "unlock":
		lock, _ := a.locks.LoadAndDelete(r.Key)
		if err := lock.(*cacheservice.Lock).Unlock(ctx); err != cacheservice.ErrLockLost {
			return true, err
		}
		return false, nil
	case "near_cache":
		stats := client.NearCacheStats()
		return map[string]any{"hits": stats.Hits, "copies": stats.Copies, "bytes": stats.Bytes}, nil
	case "lookup":
		switch _, err := cache.Lookup(ctx, r.Key); err {
		case cacheservice.ErrCacheMiss:
			return "miss", nil
		case cacheservice.ErrNotFound:
			return "absent", nil
		default:
			return "hit", err
		}
	case "copy":
		if r.Message {
			return nil, copyValue(ctx, cacheservice.Proto[*pb.Attempt](client), r)
		}
		return nil, copyValue(ctx, cacheservice.Typed[any](client), r)
	case "mistaken_set":
		return cache.Set(ctx, r.Key, json.RawMessage("1"), cacheservice.TTL(3600))
	case "get_or_load":
		if limit := cmp.Or(r.Deadline, r.LoadTimeout); limit > 0 { // Only its context limits the wait of one call.
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, ms(limit))
			defer cancel()
		}
		if r.LoadTimeout > 0 {
			ctx = hiddenDeadline{ctx}
		}
		value, err := cache.GetOrLoad(ctx, r.Key, func(ctx context.Context) (json.RawMessage, error) {
			if r.Deaf {
				ctx = context.WithoutCancel(ctx)
			}
			return a.load(ctx, cache, r.ID)
		}, r.options()...)
		if err == nil && !json.Valid(value) {
			return string(value), nil
		}
		return value, err
	case "get_or_load_many":
		return cache.GetOrLoadMany(ctx, r.Keys, func(ctx context.Context, keys []string) (object, error) {
			return loaderOf[object](a, r.ID, keys...)(ctx)
		}, r.options()...)
	case "scan":
		var options []cacheservice.Option
		if string(r.Values) == "true" {
			options = append(options, cacheservice.WithValues())
		}
		return collect(cache.Scan(ctx, r.Prefix, options...), func(e cacheservice.EntryInfo[json.RawMessage]) any {
			return map[string]any{
				"key": e.Key, "value": e.Value, "version": fmt.Sprint(e.Version), "expires": e.TTL+e.Expired > 0,
				"tags": list(e.Tags), "absent": e.Absent, "collection": e.Collection,
			}
		})
	case "publish":
		return cache.Publish(ctx, r.Topic, r.Value)
	case "subscribe":
		subscription, err := cache.Subscribe(ctx, r.Topic)
		a.subscriptions.Store(r.ID, subscription)
		return nil, err
	case "receive":
		for value, err := range a.subscription(r).Messages(ctx) {
			if gap, ok := errors.AsType[*cacheservice.TopicGap](err); ok {
				return map[string]any{"lost": gap.Lost}, nil
			}
			return map[string]any{"value": value}, err
		}
		return nil, nil
	case "unsubscribe":
		return nil, a.subscription(r).Close()
	case "loaded":
		if loader, ok := a.loaders.LoadAndDelete(r.Call); ok {
			loader.(chan request) <- r
		}
		return nil, nil
	case "cancel":
		if cancel, ok := a.cancels.Load(r.Call); ok {
			cancel.(context.CancelFunc)()
		}
		return nil, nil
	}
	panic("unknown op " + r.Op)
}

func (a *adapter) subscription(r request) *cacheservice.Subscription[json.RawMessage] {
	subscription, _ := a.subscriptions.Load(r.Subscription)
	return subscription.(*cacheservice.Subscription[json.RawMessage])
}

func (a *adapter) open(r request) error {
	config := cacheservice.Config{Addresses: r.Targets, Timeout: ms(r.Timeout), LoadTimeout: ms(r.LoadTimeout), CompressAbove: r.CompressAbove}
	if string(r.NearCache) == "false" {
		config.NearCache.Disabled = true
	} else if r.NearCache != nil && string(r.NearCache) != "null" {
		var asked struct {
			Prefixes []string
			MaxBytes int `json:"max_bytes"`
		}
		if err := json.Unmarshal(r.NearCache, &asked); err != nil {
			return err
		}
		config.NearCache = cacheservice.NearCache{Prefixes: asked.Prefixes, AllKeys: len(asked.Prefixes) == 0, MaxBytes: asked.MaxBytes}
	}
	if r.Tenants != nil {
		config.Tenants = cacheservice.Tenants{Current: tenantOf, Shared: r.Tenants.Shared}
	}
	if r.CAFile != "" {
		authority, err := os.ReadFile(r.CAFile)
		if err != nil {
			return err
		}
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(authority)
	}
	if r.Token != "" {
		config.Token = func(context.Context) (string, error) { return r.Token, nil }
	}
	if r.OutageText != "" || r.AnswerText != "" {
		config.IsOutage = func(err error) (isOutage, ok bool) {
			has := func(text string) bool { return text != "" && strings.Contains(err.Error(), text) }
			return has(r.OutageText), has(r.OutageText) || has(r.AnswerText)
		}
	}
	client, err := cacheservice.New(config)
	a.client.Store(client)
	return err
}

func copyValue[T any](ctx context.Context, cache cacheservice.Cache[T], r request) error {
	value, err := cache.Get(ctx, r.Key)
	if err == nil {
		_, err = cache.Set(ctx, r.To, value)
	}
	return err
}

func (a *adapter) load(ctx context.Context, cache cacheservice.Cache[json.RawMessage], id int, keys ...string) (json.RawMessage, error) {
	loaded := make(chan request, 1)
	a.loaders.Store(id, loaded)
	a.write(map[string]any{"id": id, "event": "load", "recently_changed": cacheservice.RecentlyChanged(ctx), "keys": list(keys)})
	defer context.AfterFunc(ctx, func() { a.write(map[string]any{"id": id, "event": "stop"}) })()
	r := <-loaded
	if r.Becomes != "" {
		became.Store(id, r.Becomes)
	}
	switch {
	case r.Unencodable:
		return json.RawMessage("unencodable"), nil
	case r.Read != "":
		found, err := a.execute(ctx, request{Op: r.Read, Key: r.Nested, Keys: []string{r.Nested}})
		if err != nil && err != cacheservice.ErrCacheMiss {
			return nil, err
		}
		return json.Marshal([]any{found})
	case r.Nested != "":
		return cache.GetOrLoad(ctx, r.Nested, func(ctx context.Context) (json.RawMessage, error) {
			if r.Hold {
				return a.load(ctx, cache, r.ID)
			}
			return r.Value, nil
		})
	case r.Error != nil:
		return nil, loaderError{*r.Error, errorOf(r.ErrorKind)}
	case r.Value == nil || string(r.Value) == "null":
		return nil, cacheservice.ErrNotFound
	default:
		return r.Value, nil
	}
}

func (r request) options() []cacheservice.Option {
	options := []cacheservice.Option{
		cacheservice.Stale(ms(r.Stale)), cacheservice.StaleIfError(ms(r.StaleIfError)),
		cacheservice.AbsentTTL(ms(r.AbsentTTL)), cacheservice.Tags(r.Tags...),
	}
	if r.TTL != nil {
		options = append(options, cacheservice.TTL(ms(*r.TTL)))
	}
	if r.Background {
		options = append(options, cacheservice.InBackground())
	}
	if r.IfAbsent {
		options = append(options, cacheservice.IfAbsent())
	}
	if r.IfPresent {
		options = append(options, cacheservice.IfPresent())
	}
	if r.IfVersion != nil {
		options = append(options, cacheservice.IfVersion(*r.IfVersion))
	}
	return append(options, r.collectionOptions()...)
}

func reason(err error) string {
	failure, isFailure := errors.AsType[*cacheservice.Error](err)
	switch _, isLoaders := errors.AsType[loaderError](err); {
	case isLoaders:
		return "LOADER_ERROR"
	case errors.Is(err, cacheservice.ErrUndecodable):
		return "UNDECODABLE_VALUE"
	case errors.Is(err, context.Canceled):
		return "CANCELLED"
	case errors.Is(err, cacheservice.ErrOutcomeUnknown):
		return "OUTCOME_UNKNOWN"
	case errors.Is(err, cacheservice.ErrOverloaded):
		return "OVERLOADED"
	case errors.Is(err, cacheservice.ErrOriginBusy):
		return "ORIGIN_BUSY"
	case errors.Is(err, context.DeadlineExceeded):
		return "DEADLINE_EXCEEDED"
	case isFailure:
		return cmp.Or(failure.Reason, "UNAVAILABLE")
	}
	return "UNAVAILABLE"
}

func ms(n int) time.Duration { return time.Duration(n) * time.Millisecond }
