package cacheservice

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"cacheservice/internal/spelling"
)

// Key fills a template such as "product:{id}:{locale}" with one value for each placeholder, in their order. It returns
// the key that Python's cached, the follower and the gRPC interceptors use for the same template and values.
// Separators within values are escaped, and a long key is shortened with a hash. {{ and }} stand for braces.
//
// A value is a string, a number, a bool, a []byte or nil, a named type of these such as an enum, or a pointer to one.
// Any other, such as a time.Time, a time.Duration or a UUID, fails with [ErrInvalidArgument]: pass its text instead.
func Key(template string, values ...any) (string, error) {
	t, texts, err := spell(template, values, spelling.InKey)
	if err != nil {
		return "", err
	}
	return spelling.Bounded(t.Key(texts)), nil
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
