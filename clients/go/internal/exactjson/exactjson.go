// Package exactjson wraps encoding/json, and fails where that would silently change a value.
package exactjson

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
)

const safeDigits = 15 // A float64 holds every integer with so many digits.

var (
	jsonMarshaler   = reflect.TypeFor[json.Marshaler]()
	textMarshaler   = reflect.TypeFor[encoding.TextMarshaler]()
	jsonUnmarshaler = reflect.TypeFor[json.Unmarshaler]()
	textUnmarshaler = reflect.TypeFor[encoding.TextUnmarshaler]()
	message         = reflect.TypeFor[proto.Message]()
	number          = reflect.TypeFor[json.Number]()
)

// Marshal encodes the value behind the pointer, unless Unmarshal would return another one.
func Marshal(pointer any) ([]byte, error) {
	data, err := json.Marshal(pointer) // First, because it detects cycles.
	if err != nil {
		return nil, err
	}
	return data, check(reflect.ValueOf(pointer).Elem(), false)
}

// Unmarshal decodes a value, unless that takes null for a zero value, repairs text, or rounds an integer.
func Unmarshal[T any](data []byte) (value T, err error) {
	if !utf8.Valid(data) {
		return value, errors.New("the JSON is not UTF-8")
	}
	if t := reflect.TypeFor[T](); string(bytes.TrimSpace(data)) == "null" && !isNullable(t) {
		return value, fmt.Errorf("null is no %v", t)
	}
	if err := json.Unmarshal(data, &value); err != nil || !hasLongNumber(data) {
		return value, err
	}
	var exact T
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	if err := decoder.Decode(&exact); err != nil {
		return value, err
	}
	return value, check(reflect.ValueOf(&exact).Elem(), false)
}

func isNullable(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Pointer, reflect.Interface, reflect.Map, reflect.Slice:
		return true
	}
	return reflect.PointerTo(t).Implements(jsonUnmarshaler)
}

func hasLongNumber(data []byte) bool {
	digits := 0
	for _, c := range data {
		if c < '0' || c > '9' {
			digits = 0
		} else if digits++; digits > safeDigits {
			return true
		}
	}
	return false
}

// check returns the first part of v that would change. Within an any, all numbers come back as float64.
func check(v reflect.Value, isInAny bool) error {
	t := v.Type()
	if t.Kind() != reflect.Interface && t.Kind() != reflect.Pointer && hasOwnFormat(t) {
		return nil
	}
	switch t.Kind() {
	case reflect.String:
		if !utf8.ValidString(v.String()) {
			return errors.New("text that is not UTF-8; use []byte")
		}
		if t == number && isInAny {
			return checkInteger(v.String())
		}
	case reflect.Int, reflect.Int64:
		if isInAny {
			return checkInteger(strconv.FormatInt(v.Int(), 10))
		}
	case reflect.Uint, reflect.Uint64, reflect.Uintptr:
		if isInAny {
			return checkInteger(strconv.FormatUint(v.Uint(), 10))
		}
	case reflect.Interface, reflect.Pointer:
		switch {
		case v.IsNil():
		case t.Kind() == reflect.Interface && t.NumMethod() > 0:
			return fmt.Errorf("the interface %v, which JSON cannot read back; use a concrete type, or WithCodec", t)
		default:
			return check(v.Elem(), isInAny || t.Kind() == reflect.Interface)
		}
	case reflect.Slice, reflect.Array:
		for i := 0; i < v.Len() && t.Elem().Kind() != reflect.Uint8; i++ {
			if err := check(v.Index(i), isInAny); err != nil {
				return err
			}
		}
	case reflect.Map:
		for key, element := range v.Seq2() {
			if err := errors.Join(check(key, false), check(element, isInAny)); err != nil {
				return err
			}
		}
	case reflect.Struct:
		return checkFields(v, isInAny)
	}
	return nil
}

func hasOwnFormat(t reflect.Type) bool {
	p := reflect.PointerTo(t)
	return p.NumMethod() > 0 && (p.Implements(jsonMarshaler) || p.Implements(textMarshaler) ||
		p.Implements(jsonUnmarshaler) || p.Implements(textUnmarshaler))
}

func checkFields(v reflect.Value, isInAny bool) error {
	t := v.Type()
	if reflect.PointerTo(t).Implements(message) {
		return fmt.Errorf("the protobuf message %v; use Proto", t)
	}
	for i := range t.NumField() {
		field := t.Field(i)
		tag := field.Tag.Get("json")
		switch isPromoted := field.Anonymous && field.Type.Kind() == reflect.Struct; {
		case tag == "-" || v.Field(i).IsZero():
		case !field.IsExported() && !isPromoted:
			return fmt.Errorf("the unexported field %v.%s, which JSON omits; export it, or tag it with json:\"-\"", t, field.Name)
		default:
			if err := check(v.Field(i), isInAny && !strings.Contains(tag, ",string")); err != nil {
				return fmt.Errorf("%s: %w", field.Name, err)
			}
		}
	}
	return nil
}

// checkInteger accepts fractions, and integers that a float64 prints with the same digits.
func checkInteger(text string) error {
	if len(text) <= safeDigits || strings.ContainsAny(text, ".eE") {
		return nil
	}
	if nearest, _ := strconv.ParseFloat(text, 64); strconv.FormatFloat(nearest, 'f', -1, 64) != text {
		return fmt.Errorf("the integer %.30s in an any, which would round it; declare an int64, or use a string", text)
	}
	return nil
}
