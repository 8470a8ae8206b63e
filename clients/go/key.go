package cacheservice

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"cacheservice/internal/spelling"
	"cacheservice/internal/uncached"
)

// A KeyTemplate, such as "product:{id}:{locale}", spells the keys that Python's cached, the follower and the gRPC
// interceptors use for the same template and values. Separators within values are escaped, and a long key is shortened
// with a hash. {{ and }} stand for braces.
//
// Two templates may spell the same key: with "user:{name}" and "user:{name}:email", the name "ada:email" spells that of
// Ada's address. Once the one with less literal text has done so, [Cache.GetOrLoad] runs all loaders of that key in this
// process without the cache, also if a separator and more text are added at one of its ends. Other calls, such as
// Delete, use the key as it is. The process remembers the last 5,000 such keys.
type KeyTemplate struct{ template spelling.Template }

// MustKeyTemplate panics if the template is malformed. Assign its result to a variable of your package, so that the
// process knows all its templates before the first request.
func MustKeyTemplate(template string) *KeyTemplate {
	t, err := parseTemplate(template)
	if err != nil {
		panic(err)
	}
	t.Register()
	return &KeyTemplate{t}
}

// Key fills the template with one value for each placeholder, in their order.
//
// A value is a string, a number, a bool, a []byte or nil, a named type of these such as an enum, or a pointer to one.
// Any other, such as a time.Time, a time.Duration or a UUID, fails with [ErrInvalidArgument]: pass its text instead.
func (k *KeyTemplate) Key(values ...any) (string, error) {
	texts, err := spell(k.template, values, spelling.InKey)
	if err != nil {
		return "", err
	}
	whole := k.template.Key(texts)
	key := spelling.Bounded(whole)
	if k.template.IsTaken(whole) {
		spelling.Contest(key)
	}
	return key, nil
}

// Key is like [KeyTemplate.Key], but the process knows the template only from this call on. For loads, prefer
// [MustKeyTemplate].
func Key(template string, values ...any) (string, error) {
	t, err := parseTemplate(template)
	if err != nil {
		return "", err
	}
	t.Register()
	return (&KeyTemplate{t}).Key(values...)
}

// unshared ends a load without a value for others, and carries its result to its own caller. As an answer, it is
// neither logged nor counted against the origin.
type unshared[T any] struct {
	value T
	err   error
}

func (*unshared[T]) Error() string { return "the key lacks a tenant, or belongs to another template" }

func (u *unshared[T]) GRPCStatus() *status.Status {
	return status.New(codes.FailedPrecondition, u.Error())
}

// loadUnshared loads under a key that nobody else has. It begins like the given one, and so needs the same permit.
func (c Cache[T]) loadUnshared(ctx context.Context, key string, loader Loader[T], o *options, why uncached.Reason) (T, error) {
	value, err := c.getOrLoad(ctx, spelling.Bounded(key)+"#"+rand.Text(), func(ctx context.Context) (none T, _ error) {
		value, err := loader(ctx)
		if err == nil || errors.Is(err, ErrNotFound) {
			err = &unshared[T]{value, err}
		}
		return none, err
	}, o)
	if own, ok := err.(*unshared[T]); ok {
		if own.err == nil && why != uncached.None {
			c.client.cluster.countUncached(ctx, key, why)
		}
		return own.value, own.err
	}
	return value, err
}

// Tag is like [Key] for a tag, in which values are neither quoted nor escaped. One of over 128 bytes is shortened.
func Tag(template string, values ...any) (string, error) {
	t, err := parseTemplate(template)
	if err != nil {
		return "", err
	}
	texts, err := spell(t, values, spelling.InTag)
	if err != nil {
		return "", err
	}
	return t.Tag(texts), nil
}

func parseTemplate(template string) (spelling.Template, error) {
	t, err := spelling.Parse(template)
	if err != nil {
		return t, unspellable("%v", err)
	}
	if slices.ContainsFunc(t.Names, func(name string) bool { return strings.ContainsAny(name, ":!*") }) {
		return t, unspellable("the placeholders of %q must be plain names, without a format or *", template)
	}
	return t, nil
}

func spell(t spelling.Template, values []any, textOf func(any) (string, error)) (texts []string, err error) {
	if len(values) != len(t.Names) {
		return nil, unspellable("%q needs %d values, got %d", t, len(t.Names), len(values))
	}
	texts = make([]string, len(values))
	for i, value := range values {
		if texts[i], err = textOf(value); err != nil {
			return nil, unspellable("{%s} in %q: %v", t.Names[i], t, err)
		}
	}
	return texts, nil
}

func unspellable(format string, arguments ...any) error {
	return kind(codes.InvalidArgument, "INVALID_ARGUMENT", fmt.Sprintf(format, arguments...))
}
