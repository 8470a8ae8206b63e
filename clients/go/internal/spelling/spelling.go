// Package spelling fills the templates of keys and tags, by clients/conformance/PROTOCOL.md#keys-from-templates.
package spelling

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

var (
	part   = regexp.MustCompile(`\{\{|\}\}|\{[^{}]*\}|[{}]|[^{}]+`)
	marked = regexp.MustCompile(`(?s)^[\pL\pN_]+\(.*\)$`)
)

// Template is a text such as "product:{id}".
type Template struct {
	Names      []string // Of the placeholders.
	Literals   []string // The texts around them.
	Layout     []string // Literals as they are in a key, where each that is between two values has a separator.
	Separators string   // The characters that end values in a key, and so occur in none.
	HasDigest  bool     // Whether it has {*}, which an interceptor fills with a hash that no caller can choose.
}

// Parse splits a template.
func Parse(text string) (Template, error) {
	t := Template{Literals: []string{""}}
	if !utf8.ValidString(text) {
		return t, fmt.Errorf("%q is not UTF-8", text)
	}
	for _, p := range part.FindAllString(text, -1) {
		switch last := &t.Literals[len(t.Names)]; {
		case p == "{" || p == "}":
			return t, fmt.Errorf("%q has a single %s: write %s for a brace", text, p, p+p)
		case p == "{{" || p == "}}":
			*last += p[:1]
		case p[0] == '{':
			t.Names, t.Literals = append(t.Names, p[1:len(p)-1]), append(t.Literals, "")
		default:
			*last += p
		}
	}
	t.Layout, t.HasDigest = slices.Clone(t.Literals), slices.Contains(t.Names, "*")
	for i := 1; i < len(t.Names); i++ {
		if !strings.ContainsFunc(t.Layout[i], isSeparator) {
			t.Layout[i] += ":"
		}
		separator, _ := utf8.DecodeRuneInString(t.Layout[i][strings.IndexFunc(t.Layout[i], isSeparator):])
		t.Separators += string(separator)
	}
	return t, nil
}

func isSeparator(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsNumber(r) && r != '%' }

// Key joins the results of [InKey]. The key may still be too long; see [Bounded].
func (t Template) Key(texts []string) string {
	key := append(make([]byte, 0, 128), t.Layout[0]...)
	for i, text := range texts {
		for _, r := range text {
			if r != '%' && !strings.ContainsRune(t.Separators, r) {
				key = utf8.AppendRune(key, r)
				continue
			}
			for _, b := range []byte(string(r)) {
				key = fmt.Appendf(key, "%%%02X", b)
			}
		}
		key = append(key, t.Layout[i+1]...)
	}
	return string(key)
}

// Tag joins the results of [InTag], and makes a tag that nodes accept.
func (t Template) Tag(texts []string) string {
	tag := t.Literals[0]
	for i, text := range texts {
		tag += text + t.Literals[i+1]
	}
	return boundedTag(strings.ReplaceAll(tag, "\x00", "%00"))
}

func boundedTag(tag string) string { return shortened(tag, 128, 59) }

// Bounded returns the key, or its beginning and a hash if it is too long.
func Bounded(key string) string { return shortened(key, 1_020, 959) }

func shortened(text string, limit, kept int) string {
	if len(text) <= limit {
		return text
	}
	return fmt.Sprintf("%s#%x", strings.ToValidUTF8(text[:kept], ""), sha256.Sum256([]byte(text)))
}

// InKey spells a value so that no other of its type, nor a missing one, looks the same.
func InKey(value any) (string, error) {
	v := reflect.Indirect(reflect.ValueOf(value))
	switch text, err := InTag(value); {
	case err != nil || !v.IsValid():
		return text, err
	case v.Kind() == reflect.String && !utf8.ValidString(v.String()):
		return "bytes(" + text + ")", nil
	case text == "" || text == "None" || text[0] == '\'' || text[len(text)-1] == ')' && marked.MatchString(text):
		return "'" + text + "'", nil
	default:
		return text, nil
	}
}

// InTag spells a value, or fails if other languages would not spell its counterpart in the same way.
func InTag(value any) (string, error) {
	v := reflect.Indirect(reflect.ValueOf(value))
	switch _, printsItself := value.(fmt.Stringer); {
	case !v.IsValid():
		return "None", nil
	case v.Kind() == reflect.String && utf8.ValidString(v.String()):
		return v.String(), nil
	case v.Kind() == reflect.String:
		return hex.EncodeToString([]byte(v.String())), nil
	case v.Kind() == reflect.Bool && v.Bool():
		return "True", nil
	case v.Kind() == reflect.Bool:
		return "False", nil
	case v.CanInt() && v.Type() != reflect.TypeFor[time.Duration]():
		return strconv.FormatInt(v.Int(), 10), nil
	case v.CanUint():
		return strconv.FormatUint(v.Uint(), 10), nil
	case v.CanFloat():
		return float(v.Float()), nil
	case v.Kind() == reflect.Slice && v.Type().Elem().Kind() == reflect.Uint8 && !printsItself: // Not net.IP.
		return hex.EncodeToString(v.Bytes()), nil
	}
	return "", fmt.Errorf("a %T has no spelling that all languages share: pass a string or a number made from it", value)
}

func float(f float64) string {
	switch size := math.Abs(f); {
	case math.IsNaN(f) || math.IsInf(f, 0):
		return strings.TrimPrefix(strings.ToLower(fmt.Sprint(f)), "+")
	case size != 0 && size < 1e-4 || size >= 1e16:
		return strconv.FormatFloat(f, 'e', -1, 64)
	case f == math.Trunc(f):
		return strconv.FormatFloat(f, 'f', 1, 64)
	}
	return strconv.FormatFloat(f, 'f', -1, 64)
}
