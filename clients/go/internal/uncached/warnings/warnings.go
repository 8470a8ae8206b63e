// Package warnings lets tests read the warnings of uncached calls.
package warnings

import (
	"context"
	"log/slog"
	"slices"
	"sync"
)

// Log is a [slog.Handler] that keeps the records with a remedy.
type Log struct {
	mutex sync.Mutex
	all   []string
}

// All returns the namespace and the reason of each warning, separated by a space.
func (l *Log) All() []string {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return slices.Clone(l.all)
}

// Handle implements [slog.Handler].
func (l *Log) Handle(_ context.Context, record slog.Record) error {
	texts := map[string]string{}
	for attribute := range record.Attrs {
		texts[attribute.Key] = attribute.Value.String()
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if texts["remedy"] != "" {
		l.all = append(l.all, texts["namespace"]+" "+texts["reason"])
	}
	return nil
}

// Enabled implements [slog.Handler].
func (*Log) Enabled(_ context.Context, level slog.Level) bool { return level == slog.LevelWarn }

// WithAttrs implements [slog.Handler].
func (l *Log) WithAttrs([]slog.Attr) slog.Handler { return l }

// WithGroup implements [slog.Handler].
func (l *Log) WithGroup(string) slog.Handler { return l }
