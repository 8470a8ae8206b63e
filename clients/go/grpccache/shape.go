package grpccache

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// markOf returns what the stored responses of a type begin with, so that those of another release are misses. It is a
// field with a number that no message may use. See clients/conformance/PROTOCOL.md#interceptors-for-grpc-servers.
func markOf(response protoreflect.MessageDescriptor) []byte {
	lines := map[string]bool{}
	describe(response, lines)
	shape := append([]string{string(response.FullName())}, slices.Sorted(maps.Keys(lines))...)
	sum := sha256.Sum256([]byte(strings.Join(shape, "\n")))
	return append(protowire.AppendTag(nil, protowire.FirstReservedNumber, protowire.Fixed64Type), sum[:8]...)
}

// describe adds a line for each field and enum value that can occur within a message.
func describe(message protoreflect.MessageDescriptor, lines map[string]bool) {
	for i := range message.Fields().Len() {
		field := message.Fields().Get(i)
		line := lineOf(field)
		if lines[line] {
			return // The message is recursive, or occurs twice.
		}
		lines[line] = true
		if inner := field.Message(); inner != nil {
			describe(inner, lines)
		} else if enum := field.Enum(); enum != nil {
			for j := range enum.Values().Len() {
				lines[fmt.Sprintf("%s %d %s", enum.FullName(), enum.Values().Get(j).Number(), enum.Values().Get(j).Name())] = true
			}
		}
	}
}

func lineOf(field protoreflect.FieldDescriptor) string {
	presence, first := "implicit", field.Number()
	if field.Cardinality() == protoreflect.Repeated {
		presence = "repeated"
	} else if field.HasPresence() {
		presence = "explicit"
	}
	if oneof := field.ContainingOneof(); oneof != nil {
		for i := range oneof.Fields().Len() {
			first = min(first, oneof.Fields().Get(i).Number())
		}
	}
	line := fmt.Sprintf("%s %d %s %s %d %d", field.ContainingMessage().FullName(), field.Number(), field.Name(), presence, first, field.Kind())
	if field.Message() != nil {
		return line + " " + string(field.Message().FullName())
	} else if field.Enum() != nil {
		return line + " " + string(field.Enum().FullName())
	}
	return line
}
