package spelling

import (
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// This file has the key templates of the process, and tells which of them has a key that several can spell.

// maxRegistered bounds the bytes of the remembered templates, in case a program builds them from its data.
const maxRegistered, overhead = 4 << 20, 512

var registry = struct {
	sync.RWMutex
	byStart    map[string][]*registered // By the text that they begin with.
	startSizes []int
	bytes      int
	isFull     atomic.Bool
}{byStart: map[string][]*registered{}}

type registered struct {
	Template
	pattern    func() *regexp.Regexp
	isReported atomic.Bool
}

// Register makes other templates leave this one's keys to it.
func (t Template) Register() {
	start := t.Layout[0]
	isKnown := func() bool {
		return slices.ContainsFunc(registry.byStart[start], func(other *registered) bool { return t.Equal(other.Template) })
	}
	registry.RLock()
	isDone := registry.isFull.Load() || isKnown()
	registry.RUnlock()
	if isDone {
		return
	}
	registry.Lock()
	defer registry.Unlock()
	if isKnown() {
		return
	}
	registry.byStart[start] = append(registry.byStart[start], &registered{Template: t, pattern: sync.OnceValue(t.pattern)})
	if !slices.Contains(registry.startSizes, len(start)) {
		registry.startSizes = append(registry.startSizes, len(start))
	}
	if registry.bytes += t.size() + overhead; registry.bytes >= maxRegistered && !registry.isFull.Swap(true) {
		slog.Warn("cacheservice: there are too many key templates to keep the keys of further ones apart", "last", t.String())
	}
}

// IsTaken reports whether a result of [Template.Key] belongs to a registered template that is more specific.
func (t Template) IsTaken(key string) bool {
	owner := t.ownerOf(key)
	if owner != nil && !owner.isReported.Swap(true) {
		slog.Warn("cacheservice: loads whose values spell a key of another template run without the cache",
			"template", t.String(), "other", owner.String())
	}
	return owner != nil
}

func (t Template) ownerOf(key string) *registered {
	if t.HasDigest {
		return nil
	}
	registry.RLock()
	defer registry.RUnlock()
	for _, size := range registry.startSizes {
		if size > len(key) {
			continue
		}
		for _, other := range registry.byStart[key[:size]] {
			if (other.HasDigest || other.size() >= t.size()) && strings.HasSuffix(key, other.Layout[len(other.Names)]) &&
				!t.Equal(other.Template) && other.pattern().MatchString(key) {
				return other
			}
		}
	}
	return nil
}

// Equal reports whether two templates differ at most in the names of their fields, and so share their keys.
func (t Template) Equal(other Template) bool {
	return slices.Equal(t.Layout, other.Layout) &&
		slices.EqualFunc(t.Names, other.Names, func(a, b string) bool { return (a == "*") == (b == "*") })
}

func (t Template) String() string {
	text := t.Layout[0]
	for i, name := range t.Names {
		text += "{" + name + "}" + t.Layout[i+1]
	}
	return text
}

func (t Template) size() (bytes int) {
	for _, literal := range t.Layout {
		bytes += len(literal)
	}
	return bytes
}

// pattern returns an expression that matches all keys of this template.
func (t Template) pattern() *regexp.Regexp {
	field := ".*"
	if t.Separators != "" {
		field = "[^"
		for _, r := range t.Separators {
			field += fmt.Sprintf(`\x{%x}`, r)
		}
		field += "]*"
	}
	pattern := "(?s)^" + regexp.QuoteMeta(t.Layout[0])
	for i, name := range t.Names {
		if name == "*" {
			pattern += "[0-9a-f]{64}"
		} else {
			pattern += field
		}
		pattern += regexp.QuoteMeta(t.Layout[i+1])
	}
	return regexp.MustCompile(pattern + "$")
}
