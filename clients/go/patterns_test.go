package cacheservice_test

import (
	"log/slog"
	"strings"
	"testing"

	. "cacheservice"
)

func TestAPrefixThatLooksLikeAPatternIsQuestioned(t *testing.T) {
	for prefix, isQuestioned := range map[string]bool{
		"plan:*": true, "plan:.*": true, "plan:%": true, "plan:%d": true, "plan:${id}": true,
		"plan:": false, "plan:{eu}:": false, "plan:%d0%b0": false,
	} {
		for _, config := range []Config{{Tenants: Tenants{Shared: []string{prefix}}}, {NearCache: NearCache{Prefixes: []string{prefix}}}} {
			var log strings.Builder
			config.Addresses, config.Logger = []string{"unix:" + t.TempDir() + "/none"}, slog.New(slog.NewTextHandler(&log, nil))
			client, err := New(config)
			if err != nil {
				t.Fatal(err)
			}
			client.Close()
			if strings.Contains(log.String(), "instead=plan:\n") != isQuestioned {
				t.Errorf("%q: logged %q", prefix, log.String())
			}
		}
	}
}
