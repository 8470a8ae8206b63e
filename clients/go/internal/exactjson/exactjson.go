// Package exactjson wraps encoding/json, and fails where that would silently change a value.
package exactjson

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
)

const safeDigits = 15 // A float64 holds every integer with so many digits.

var (
	jsonMarshaler   = reflect.TypeFor[json.Marshaler]()
	textMarshaler   = reflect.TypeFor[encoding.TextMarshaler]()
	jsonUnmarshaler = reflect.TypeFor[json.Unmarshaler]()
	message         = reflect.TypeFor[proto.Message]()
	errRounded      = errors.New("in an any, which would round it; declare an int64, or use a string")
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

// Unmarshal decodes a value, unless it is null for a type without nil, is not UTF-8, or has an integer to be rounded.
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
	if err := decodeNumbers(data, &exact); err != nil {
		return value, err
	}
	if err := check(reflect.ValueOf(&exact).Elem(), false); errors.Is(err, errRounded) {
		return value, err
	}
	return value, nil
}

// Equal reports whether two texts are the same JSON value, whatever their spaces, escapes and order of keys.
func Equal(a, b []byte) bool {
	var one, other any
	return decodeNumbers(a, &one) == nil && decodeNumbers(b, &other) == nil && equal(one, other)
}

func equal(one, other any) bool {
	switch one := one.(type) {
	case map[string]any:
		other, ok := other.(map[string]any)
		return ok && maps.EqualFunc(one, other, equal)
	case []any:
		other, ok := other.([]any)
		return ok && slices.EqualFunc(one, other, equal)
	case json.Number:
		other, _ := other.(json.Number)
		x, xErr := one.Float64()
		y, yErr := other.Float64()
		return one == other || x == y && errors.Join(xErr, yErr, checkInteger(string(one)), checkInteger(string(other))) == nil
	}
	return one == other
}

// decodeNumbers is like json.Unmarshal, but a number in an any keeps its digits.
func decodeNumbers(data []byte, pointer any) error {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	return decoder.Decode(pointer)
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
	if t.Kind() != reflect.Interface && t.Kind() != reflect.Pointer && hasOwnFormat(v) {
		return checkEmbeddedFormat(v)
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

// hasOwnFormat reports whether JSON calls a method of v. It cannot call that of a pointer without an address.
func hasOwnFormat(v reflect.Value) bool {
	t := v.Type()
	if v.CanAddr() {
		t = reflect.PointerTo(t)
	}
	return t.NumMethod() > 0 && (t.Implements(jsonMarshaler) || t.Implements(textMarshaler))
}

// checkEmbeddedFormat finds a struct that inherits the format of an embedded field, such as a time.Time.
func checkEmbeddedFormat(v reflect.Value) error {
	if v.Kind() != reflect.Struct || !v.CanInterface() {
		return nil
	}
	for i := range v.NumField() {
		if field := v.Type().Field(i); field.Anonymous && field.IsExported() && hasOwnFormat(v.Field(i)) {
			alone := reflect.New(v.Type())
			alone.Elem().Field(i).Set(v.Field(i))
			inner, _ := json.Marshal(alone.Elem().Field(i).Addr().Interface())
			whole := reflect.New(v.Type())
			whole.Elem().Set(v)
			if outer, _ := json.Marshal(whole.Interface()); bytes.Equal(inner, outer) && !reflect.DeepEqual(alone.Interface(), whole.Interface()) {
				return fmt.Errorf("%v, of which JSON writes only the embedded %s; give that field a name", v.Type(), field.Name)
			}
		}
	}
	return nil
}

func checkFields(v reflect.Value, isInAny bool) error {
	t := v.Type()
	if reflect.PointerTo(t).Implements(message) {
		return fmt.Errorf("the protobuf message %v; use Proto", t)
	}
	for _, f := range layoutOf(t) {
		value, err := v.FieldByIndexErr(f.index)
		switch {
		case err != nil || value.IsZero(): // An error means that it is behind a nil pointer.
		case f.loss != "":
			return fmt.Errorf("the %s field %v.%s, which JSON omits; export or rename it, or tag it with json:\"-\"", f.loss, t, f.name)
		default:
			if err := check(value, isInAny && !f.isQuoted); err != nil {
				return fmt.Errorf("%s: %w", f.name, err)
			}
		}
	}
	return nil
}

// field is a field of a struct, or of one that it embeds.
type field struct {
	name, key          string
	index              []int
	isTagged, isQuoted bool
	loss               string // Why JSON omits it; empty if it does not.
}

var layouts sync.Map // By struct type, its []field.

func layoutOf(t reflect.Type) []field {
	if known, ok := layouts.Load(t); ok {
		return known.([]field)
	}
	fields := flatten(t, nil, []reflect.Type{t})
	for i, f := range fields {
		for j, other := range fields {
			wins := len(other.index) < len(f.index) || len(other.index) == len(f.index) && (other.isTagged || !f.isTagged)
			if i != j && f.loss == "" && other.loss != "unexported" && other.key == f.key && wins {
				fields[i].loss = "hidden"
			}
		}
	}
	layouts.Store(t, fields)
	return fields
}

func flatten(t reflect.Type, index []int, enclosing []reflect.Type) (fields []field) {
	for i := range t.NumField() {
		f := t.Field(i)
		key, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		path, inner := append(slices.Clone(index), i), f.Type
		if inner.Kind() == reflect.Pointer && f.IsExported() {
			inner = inner.Elem()
		}
		isEmbedded := f.Anonymous && inner.Kind() == reflect.Struct
		switch {
		case f.Tag.Get("json") == "-":
		case isEmbedded && key == "" && !slices.Contains(enclosing, inner):
			fields = append(fields, flatten(inner, path, append(enclosing, inner))...)
		case !f.IsExported() && !isEmbedded:
			fields = append(fields, field{name: f.Name, index: path, loss: "unexported"})
		default:
			fields = append(fields, field{f.Name, cmp.Or(key, f.Name), path, key != "", strings.Contains(options, "string"), ""})
		}
	}
	return fields
}

// checkInteger accepts fractions, and integers that a float64 prints with the same digits.
func checkInteger(text string) error {
	if len(text) <= safeDigits || strings.ContainsAny(text, ".eE") {
		return nil
	}
	if nearest, _ := strconv.ParseFloat(text, 64); strconv.FormatFloat(nearest, 'f', -1, 64) != text {
		return fmt.Errorf("the integer %.30s %w", text, errRounded)
	}
	return nil
}
