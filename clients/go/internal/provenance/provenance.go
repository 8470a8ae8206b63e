// Package provenance lets an integration learn how GetOrLoad has come by a value.
package provenance

import "context"

// Record is filled in by the call of GetOrLoad that has its context and key.
type Record struct {
	context.Context
	Key       string
	HasWaited bool // For another caller's load.
	Refreshes bool // The caller was to replace an entry that could still be served.
}

type contextKey struct{}

func (r *Record) Value(key any) any {
	if key == (contextKey{}) {
		return r
	}
	return r.Context.Value(key)
}

// Of returns the caller's record, or else one that nobody reads.
func Of(ctx context.Context, key string) *Record {
	if r, ok := ctx.Value(contextKey{}).(*Record); ok && r.Key == key {
		return r
	}
	return &Record{}
}
