package cacheservice

import (
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// Member is the type of a set's members. Nodes store them as text of 1 to 3,072 bytes, and integers in decimal.
type Member interface {
	~string | ~int | ~int32 | ~int64 | ~uint | ~uint32 | ~uint64
}

func textOf[M Member](member M) (string, error) {
	switch value := reflect.ValueOf(member); {
	case value.CanInt():
		return strconv.FormatInt(value.Int(), 10), nil
	case value.CanUint():
		return strconv.FormatUint(value.Uint(), 10), nil
	default:
		return strings.Clone(value.String()), checkText("each member or name", value.String(), maxKeyBytes)
	}
}

// textsOf converts the members or names of one request.
func textsOf[M Member](members []M) ([]string, error) {
	if err := checkLength("the members or names", len(members)); err != nil {
		return nil, err
	}
	return convert(members, textOf)
}

func memberOf[M Member](text string) (member M, err error) {
	switch value := reflect.ValueOf(&member).Elem(); {
	case value.CanInt():
		var n int64
		n, err = strconv.ParseInt(text, 10, value.Type().Bits())
		value.SetInt(n)
	case value.CanUint():
		var n uint64
		n, err = strconv.ParseUint(text, 10, value.Type().Bits())
		value.SetUint(n)
	default:
		value.SetString(text)
	}
	if err != nil {
		return *new(M), fmt.Errorf("%w: a member is no %T: %w", ErrUndecodable, member, err)
	}
	return member, nil
}

// membersOf converts the members of a response, unless its call has failed.
func membersOf[M Member](texts []string, err error) ([]M, error) {
	if members, isText := any(texts).([]M); isText || err != nil {
		return members, err
	}
	return convert(texts, memberOf[M])
}
