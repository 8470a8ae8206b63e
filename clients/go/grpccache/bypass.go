package grpccache

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// condition is an element of a policy's `bypass`.
type condition struct {
	path
	value protoreflect.EnumValueDescriptor // Nil for any value but the default.
}

func parseCondition(request protoreflect.MessageDescriptor, text string) (c condition, err error) {
	names, value, hasValue := strings.Cut(text, "=")
	if c.path, err = parsePath(request, names); err == nil {
		if enum := c.path[len(c.path)-1].Enum(); enum != nil && hasValue {
			c.value = enum.Values().ByName(protoreflect.Name(value))
		}
		switch {
		case slices.ContainsFunc(c.path[:len(c.path)-1], protoreflect.FieldDescriptor.IsList):
			err = errors.New("it leads through a list")
		case hasValue && (c.value == nil || c.path[len(c.path)-1].IsList()):
			err = errors.New("only a field with a single enum can be compared, and only with the name of one of its values")
		}
	}
	if err != nil {
		return c, fmt.Errorf("`bypass` has %q: %w", text, err)
	}
	return c, nil
}

func (c condition) holds(message protoreflect.Message) bool {
	last := c.path[len(c.path)-1]
	for _, field := range c.path[:len(c.path)-1] {
		message = message.Get(field).Message()
	}
	if c.value != nil {
		return message.Get(last).Enum() == c.value.Number()
	}
	return message.Has(last) && (last.IsList() || last.Message() != nil || !message.Get(last).Equal(last.Default()))
}
