package cacheservice

import (
	"bytes"
	"errors"

	"google.golang.org/protobuf/proto"

	"cacheservice/internal/exactjson"
)

// A Codec converts values to bytes and back. It must be safe for concurrent use.
type Codec[T any] interface {
	// Encode returns bytes that the client may keep.
	Encode(value T) ([]byte, error)
	// Decode may keep data.
	Decode(data []byte) (T, error)
}

// Typed returns a view that stores values as JSON, which the Python and TypeScript clients can read.
//
// A value that JSON would change is refused with [ErrInvalidArgument]: one with a non-zero unexported or hidden field that
// lacks the tag `json:"-"`, a non-nil interface with methods, text that is not UTF-8, or an integer in an any whose
// digits a float64 would change.
// Types with MarshalJSON or MarshalText come back as these write them, and an any comes back as JSON's own types.
func Typed[T any](client *Client) Cache[T] { return WithCodec(client, jsonCodec[T]{}) }

// Proto returns a view that stores messages in protobuf's binary format, as in Proto[*userpb.User](client).
func Proto[M proto.Message](client *Client) Cache[M] { return WithCodec(client, protoCodec[M]{}) }

// Text returns a view that stores the bytes of strings as they are. Nobody can change a string, so its hits in the
// [NearCache] copy nothing, unless the value is compressed.
func Text(client *Client) Cache[string] { return WithCodec(client, plainText{}) }

// WithCodec returns a view that stores values in the codec's format.
func WithCodec[T any](client *Client, codec Codec[T]) Cache[T] { return Cache[T]{client, codec} }

type jsonCodec[T any] struct{}

func (jsonCodec[T]) Encode(value T) ([]byte, error) { return exactjson.Marshal(&value) }
func (jsonCodec[T]) Decode(data []byte) (T, error)  { return exactjson.Unmarshal[T](data) }

type protoCodec[M proto.Message] struct{}

func (protoCodec[M]) Encode(message M) ([]byte, error) {
	if any(message) == nil || !message.ProtoReflect().IsValid() {
		return nil, errors.New("a nil message would come back as an empty one; a loader can return ErrNotFound")
	}
	return proto.Marshal(message)
}

func (protoCodec[M]) Decode(data []byte) (message M, err error) {
	if any(message) == nil {
		return message, errors.New("Proto needs the type of one message, not an interface")
	}
	message = message.ProtoReflect().Type().New().Interface().(M)
	return message, proto.Unmarshal(data, message)
}

type plainText struct{}

func (plainText) Encode(value string) ([]byte, error) { return []byte(value), nil }
func (plainText) Decode(data []byte) (string, error)  { return string(data), nil }

type plainBytes struct{}

func (plainBytes) Encode(value []byte) ([]byte, error) { return bytes.Clone(value), nil }
func (plainBytes) Decode(data []byte) ([]byte, error)  { return data, nil }
