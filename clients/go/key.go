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
)

// Key fills a template such as "product:{id}:{locale}" with one value for each placeholder, in their order. It returns
// the key that Python's cached, the follower and the gRPC interceptors use for the same template and values.
// Separators within values are escaped, and a long key is shortened with a hash. {{ and }} stand for braces.
//
// A key that several templates of the process can spell belongs to the one with the most literal text. With
// "user:{name}" and "user:{name}:email", the name "ada:email" spells the key of Ada's address. [Cache.GetOrLoad] then
// runs its loader without the cache, if you pass it this function's result and not a copy. Other calls, such as Delete,
// use the key as it is. A template counts from the first call that has it.
//
// A value is a string, a number, a bool, a []byte or nil, a named type of these such as an enum, or a pointer to one.
// Any other, such as a time.Time, a time.Duration or a UUID, fails with [ErrInvalidArgument]: pass its text instead.
func Key(template string, values ...any) (string, error) {
	t, texts, err := spell(template, values, spelling.InKey)
	if err != nil {
		return "", err
	}
	t.Register()
	key := t.Key(texts)
	if t.IsTaken(key) {
		return spelling.Flag(spelling.Bounded(key)), nil
	}
	return spelling.Bounded(key), nil
}

// unshared ends a load without a value for others, and carries its result to its own caller. As an answer, it is
// neither logged nor counted against the origin.
type unshared[T any] struct {
	value T
	err   error
}

func (*unshared[T]) Error() string { return "the key belongs to another template" }

func (u *unshared[T]) GRPCStatus() *status.Status {
	return status.New(codes.FailedPrecondition, u.Error())
}

// loadUnshared loads under a key that nobody else has. It begins like the given one, and so needs the same permit.
func (c Cache[T]) loadUnshared(ctx context.Context, key string, loader Loader[T], options []Option) (T, error) {
	value, err := c.GetOrLoad(ctx, key+"#"+rand.Text(), func(ctx context.Context) (none T, _ error) {
		value, err := loader(ctx)
		if err == nil || errors.Is(err, ErrNotFound) {
			err = &unshared[T]{value, err}
		}
		return none, err
	}, options...)
	if own, ok := err.(*unshared[T]); ok {
		return own.value, own.err
	}
	return value, err
}

// Tag is like [Key] for a tag, in which values are neither quoted nor escaped. One of over 128 bytes is shortened.
func Tag(template string, values ...any) (string, error) {
	t, texts, err := spell(template, values, spelling.InTag)
	if err != nil {
		return "", err
	}
	return t.Tag(texts), nil
}

func spell(template string, values []any, textOf func(any) (string, error)) (spelling.Template, []string, error) {
	refuse := func(reason any) (spelling.Template, []string, error) {
		return spelling.Template{}, nil, kind(codes.InvalidArgument, "INVALID_ARGUMENT", fmt.Sprint(reason))
	}
	t, err := spelling.Parse(template)
	switch {
	case err != nil:
		return refuse(err)
	case slices.ContainsFunc(t.Names, func(name string) bool { return strings.ContainsAny(name, ":!*") }):
		return refuse(fmt.Sprintf("the placeholders of %q must be plain names, without a format or *", template))
	case len(values) != len(t.Names):
		return refuse(fmt.Sprintf("%q needs %d values, got %d", template, len(t.Names), len(values)))
	}
	texts := make([]string, len(values))
	for i, value := range values {
		if texts[i], err = textOf(value); err != nil {
			return refuse(fmt.Sprintf("{%s} in %q: %v", t.Names[i], template, err))
		}
	}
	return t, texts, nil
}
