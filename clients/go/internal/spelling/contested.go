package spelling

import (
	"sync"
	"sync/atomic"
)

// maxContested is how many of the latest contested keys are sure to be remembered.
const maxContested = 5000

// contested has the keys that a template has spelled although they belong to another. Callers of both templates
// pass the same text, so the loads of both must do without the cache.
var contested struct {
	sync.RWMutex
	newer, older map[string]bool
	hasAny       atomic.Bool
}

// Contest remembers a key that is taken.
func Contest(key string) {
	contested.Lock()
	defer contested.Unlock()
	if contested.newer == nil || len(contested.newer) >= maxContested {
		contested.older, contested.newer = contested.newer, map[string]bool{}
	}
	contested.newer[key] = true
	contested.hasAny.Store(true)
}

// IsContested reports whether the key is contested, or is such a key with a separator and more text before or after it.
// It may be a tenant's stored key.
func IsContested(key string) bool {
	return contested.hasAny.Load() && (isContested(key) || IsMarked(key) && isContested(CallerKey(key)))
}

func isContested(key string) bool {
	contested.RLock()
	defer contested.RUnlock()
	has := func(part string) bool { return contested.newer[part] || contested.older[part] }
	for i, c := range []byte(key) {
		isSeparator := c < 0x80 && !('0' <= c && c <= '9' || 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z')
		if isSeparator && (has(key[:i]) || has(key[i+1:])) {
			return true
		}
	}
	return has(key)
}
