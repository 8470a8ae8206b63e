package spelling

import (
	"fmt"
	"strings"
)

// This file spells the names of tenants' entries, by clients/conformance/PROTOCOL.md#tenants.

const (
	// Mark precedes the name of the tenant in a stored key or tag.
	Mark = "@t="
	// Filter separates the prefix of an invalidation from the shapes of the keys that it covers.
	Filter = "\U0010FF00\x00"
)

// MarkOf returns what the stored keys and tags of a tenant contain.
func MarkOf(tenant string) string {
	mark := append(make([]byte, 0, 64), Mark...)
	for _, c := range []byte(tenant) {
		if '0' <= c && c <= '9' || 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || c == '-' || c == '.' || c == '_' || c == '~' {
			mark = append(mark, c)
		} else {
			mark = fmt.Appendf(mark, "%%%02X", c)
		}
	}
	return string(mark)
}

// MarkedKey returns the stored form of a key, or of a prefix with a colon.
func MarkedKey(key, mark string) string {
	if colon := strings.IndexByte(key, ':'); colon >= 0 {
		return key[:colon+1] + mark + key[colon:]
	}
	return key + mark
}

// MarkedTag returns the stored form of a tag.
func MarkedTag(tag, mark string) string { return boundedTag(tag + mark) }

// MarkedPattern returns what to invalidate for a tenant's keys that begin with the prefix, which may be empty.
func MarkedPattern(prefix, mark string) string {
	if strings.Contains(prefix, ":") {
		return MarkedKey(prefix, mark)
	}
	return prefix + Filter + `{"shapes":[[[["segment"],[],":` + mark + `:"],[["text"],[],""]],[[["segment"],[],"` + mark + `"]]]}`
}

// IsMarked reports whether a key could be a tenant's stored one.
func IsMarked(key string) bool {
	if _, rest, hasColon := strings.Cut(key, ":"); hasColon {
		return strings.HasPrefix(rest, Mark)
	}
	return strings.Contains(key, Mark)
}

// CallerKey returns a stored key as its caller has named it.
func CallerKey(stored string) string {
	if !IsMarked(stored) {
		return stored
	}
	if namespace, rest, hasColon := strings.Cut(stored, ":"); hasColon {
		_, rest, _ = strings.Cut(rest, ":")
		return namespace + ":" + rest
	}
	return stored[:strings.LastIndex(stored, Mark)]
}

// CallerTag returns a stored tag as its caller has named it, unless it was shortened.
func CallerTag(stored string) string {
	if tag, tenant, isMarked := strings.CutLast(stored, Mark); isMarked && !strings.Contains(tenant, "#") {
		return tag
	}
	return stored
}

// HasPrefix reports whether a key begins with the prefix, as it is stored or as its caller has named it.
func HasPrefix(stored, prefix string) bool {
	if strings.HasPrefix(stored, prefix) {
		return true
	}
	afterColon := strings.IndexByte(prefix, ':') + 1
	rest, isInNamespace := strings.CutPrefix(stored, prefix[:afterColon])
	if afterColon == 0 || !isInNamespace || !strings.HasPrefix(rest, Mark) {
		return false
	}
	_, rest, _ = strings.Cut(rest, ":")
	return strings.HasPrefix(rest, prefix[afterColon:])
}
