package cacheservice_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/synctest"

	. "cacheservice"
	"cacheservice/cachetest"
	"cacheservice/internal/uncached/warnings"
)

// These tests cover the warning. clients/conformance/test_uncached.py has the reports to nodes.

const untilWarning = 20

// withWarnings runs a test with a function that returns the namespace and the reason of each warning so far.
func withWarnings(t *testing.T, test func(fixture, *cachetest.Server, func() []string)) {
	synctest.Test(t, func(t *testing.T) {
		fake, log := cachetest.NewServer(t), new(warnings.Log)
		config := fake.Config()
		config.Logger, config.Tenants = slog.New(log), Tenants{Current: tenantOf, Shared: []string{"go:"}}
		test(newFixture(t, config), fake, log.All)
	})
}

func TestEachWayAroundTheCacheIsLoggedOnce(t *testing.T) {
	MustKeyTemplate("go:uncached:{name}:email")
	large := strings.Repeat("x", 8<<20+1)
	for name, c := range map[string]struct {
		want string
		call func(fixture)
	}{
		"Get":       {"own no_tenant", func(f fixture) { f.is(errorOf(f.cache.Get(f.ctx, "own:1")), ErrCacheMiss) }},
		"Lookup":    {"own no_tenant", func(f fixture) { f.is(errorOf(f.cache.Lookup(f.ctx, "own:1")), ErrCacheMiss) }},
		"GetMany":   {"own no_tenant", func(f fixture) { must(f.cache.GetMany(f.ctx, "own:1", f.key)) }},
		"GetOrLoad": {"own no_tenant", func(f fixture) { must(f.cache.GetOrLoad(f.ctx, "own:1", returning("", nil))) }},
		"template": {"go other_template", func(f fixture) {
			must(f.cache.GetOrLoad(f.ctx, must(Key("go:uncached:{name}", "ada:email")), returning("", nil)))
		}},
		"codec": {"go unstorable", func(f fixture) {
			must(Typed[json.RawMessage](f.client).GetOrLoad(f.ctx, f.key, func(context.Context) (json.RawMessage, error) {
				return json.RawMessage("no JSON"), nil
			}))
		}},
		"deletion": {"go lost_lease", func(f fixture) {
			must(f.cache.GetOrLoad(f.ctx, f.key, func(context.Context) (string, error) {
				return "", errorOf(f.other.Delete(f.ctx, f.key))
			}))
		}},
		"Set": {"go set_became_deletion", func(f fixture) {
			f.is(errorOf(f.client.Set(f.ctx, f.key, []byte(large))), ErrInvalidArgument)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withWarnings(t, func(f fixture, _ *cachetest.Server, logged func() []string) {
				for range untilWarning - 1 {
					c.call(f)
				}
				f.equal(len(logged()), 0)
				c.call(f)
				f.equal(logged(), []string{c.want})
			})
		})
	}
}

func TestASetThatIsTooLargeDeletesTheOldValue(t *testing.T) {
	contract(t, func(f fixture) {
		must(f.cache.Set(f.ctx, f.key, "old"))
		f.is(errorOf(f.client.Set(f.ctx, f.key, make([]byte, 8<<20+1))), ErrInvalidArgument)
		f.equal(f.isMissing(), true)
	})
}

func TestAStoredValuePutsTheWarningOff(t *testing.T) {
	withWarnings(t, func(f fixture, _ *cachetest.Server, logged func() []string) {
		read := func(times int) {
			for range times {
				f.is(errorOf(f.cache.Get(f.ctx, "own:1")), ErrCacheMiss)
			}
		}
		read(untilWarning - 1)
		must(f.cache.Set(f.of("acme"), "own:1", ""))
		read(untilWarning - 1)
		must(f.cache.GetOrLoad(f.of("acme"), "own:2", returning("", nil)))
		read(untilWarning - 1)
		f.equal(len(logged()), 0)
		must(f.cache.Set(f.ctx, f.key, ""))
		read(1)
		must(f.cache.Set(f.of("acme"), "own:1", ""))
		read(2 * untilWarning)
		f.equal(logged(), []string{"own no_tenant"})
	})
}

func TestFailuresAbsencesAndOutagesAreNotUncachedCalls(t *testing.T) {
	withWarnings(t, func(f fixture, fake *cachetest.Server, logged func() []string) {
		for range untilWarning {
			f.is(errorOf(f.cache.GetOrLoad(f.ctx, "own:1", returning("", os.ErrClosed))), os.ErrClosed)
			f.is(errorOf(f.cache.GetOrLoad(f.ctx, "own:1", returning("", ErrNotFound))), ErrNotFound)
		}
		fake.SetDown(true)
		for range untilWarning {
			must(f.cache.GetOrLoad(f.ctx, f.key, returning("", nil)))
		}
		f.equal(len(logged()), 0)
	})
}

func TestNamespacesBeyondAThousandCountTogether(t *testing.T) {
	withWarnings(t, func(f fixture, _ *cachetest.Server, logged func() []string) {
		for number := range 1_000 + untilWarning {
			f.is(errorOf(f.cache.Get(f.ctx, fmt.Sprint(number, ":1"))), ErrCacheMiss)
		}
		f.equal(logged(), []string{"* no_tenant"})
	})
}
