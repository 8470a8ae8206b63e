package cacheservice

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	driver "cacheservice/driver/v1"
	pb "cacheservice/v1"
)

// These tests find the fields themselves. A new one fails here until flat messages and columns carry or refuse it.

func fieldsOf(message protoreflect.Message) (fields []protoreflect.FieldDescriptor) {
	for i := range message.Descriptor().Fields().Len() {
		fields = append(fields, message.Descriptor().Fields().Get(i))
	}
	return fields
}

func requestIn(operation *driver.KeyOperation) protoreflect.Message {
	message := operation.ProtoReflect()
	return message.Get(message.WhichOneof(message.Descriptor().Oneofs().Get(0))).Message()
}

// eachOperation returns operations of all kinds, in the form that is flat if there is one.
func eachOperation() []*driver.KeyOperation {
	all := []*driver.KeyOperation{
		{Operation: &driver.KeyOperation_Set{Set: &driver.SetRequest{Condition: &driver.SetRequest_IfAbsent{IfAbsent: true}}}},
		{Operation: &driver.KeyOperation_RateLimit{RateLimit: &pb.RateLimitRequest{PeriodSeconds: 1}}},
	}
	for _, field := range fieldsOf(all[0].ProtoReflect()) {
		operation := &driver.KeyOperation{}
		operation.ProtoReflect().Mutable(field)
		all = append(all, operation)
	}
	return all
}

func change(message protoreflect.Message, field protoreflect.FieldDescriptor) {
	switch {
	case field.IsList():
		list := message.Mutable(field).List()
		list.Append(list.NewElement())
	case field.Message() != nil:
		message.Mutable(field)
	case field.Kind() == protoreflect.BoolKind:
		message.Set(field, protoreflect.ValueOf(!message.Get(field).Bool()))
	default:
		message.Set(field, protoreflect.ValueOf(map[string]any{
			"string": "x", "bytes": []byte("x"), "double": 2.0, "enum": protoreflect.EnumNumber(2),
			"int32": int32(2), "int64": int64(2), "uint32": uint32(2), "uint64": uint64(2), "fixed64": uint64(2),
		}[field.Kind().String()]))
	}
}

func sent(operation *driver.KeyOperation, rows int) *driver.ExchangeRequest {
	b := batch{keys: make([]string, rows), operations: slices.Repeat([]*driver.KeyOperation{operation}, rows)}
	if r := operation.GetDelete(); r != nil {
		b.kind = deleteCallOf(r).kind
	}
	return b.request(time.Time{}, clock{})
}

func TestEachFieldOfARequestIsSentAloneAndInABatch(t *testing.T) {
	for _, usual := range eachOperation() {
		for _, field := range fieldsOf(requestIn(usual)) {
			if field.Name() == "key" || field.Name() == "attempt" { // These belong to the call.
				continue
			}
			changed := proto.CloneOf(usual)
			change(requestIn(changed), field)
			for _, rows := range []int{1, 2} {
				if proto.Equal(sent(changed, rows), sent(usual, rows)) {
					t.Errorf("a batch of %d drops %s", rows, field.FullName())
				}
			}
		}
	}
}

func TestFlatResponseFillsEachFieldThatTheClientUses(t *testing.T) {
	unused := []protoreflect.Name{"replicas", "reason", "not_found"}
	one := new(int64(1))
	response := &driver.FlatResponse{Outcome: new(uint32(1)), Version: new(uint64(1)), First: one, Second: one, Third: one}
	for _, operation := range eachOperation() {
		var flat flatRequest
		if !flat.setOperation(operation) || flat.kind == driver.FlatKind_FLAT_KIND_KEY_RPC {
			continue
		}
		result, err := flatResult(flat.kind, operation, response)
		if err != nil {
			t.Fatal(err)
		}
		for _, value := range result.ProtoReflect().Range {
			for _, field := range fieldsOf(value.Message()) {
				if !value.Message().Has(field) && !slices.Contains(unused, field.Name()) {
					t.Errorf("%v drops %s", flat.kind, field.FullName())
				}
			}
		}
	}
}
