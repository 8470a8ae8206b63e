package cacheservice

import "context"

// SetStored writes bytes as they are, without markers.
func (c *Client) SetStored(ctx context.Context, key string, data []byte) (uint64, error) {
	o, err := parseOptions(nil, ofSets)
	if err != nil {
		return 0, err
	}
	return c.cluster.set(ctx, setCall(o.request(key, data)))
}

func (s Scope) Pattern(prefix string) (string, error) { return s.pattern(prefix) }

var TenantPattern = tenantPattern
