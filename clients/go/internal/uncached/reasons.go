package uncached

import driver "cacheservice/driver/v1"

// Reason says why a call ran without the cache, or its result was not stored.
type Reason = driver.UncachedReason

// The reasons that this client and its interceptor find.
const (
	None              = driver.UncachedReason_UNCACHED_REASON_UNSPECIFIED
	NoTenant          = driver.UncachedReason_UNCACHED_REASON_NO_TENANT
	OtherTemplate     = driver.UncachedReason_UNCACHED_REASON_OTHER_TEMPLATE
	Closure           = driver.UncachedReason_UNCACHED_REASON_CLOSURE
	Unstorable        = driver.UncachedReason_UNCACHED_REASON_UNSTORABLE
	LostLease         = driver.UncachedReason_UNCACHED_REASON_LOST_LEASE
	SetBecameDeletion = driver.UncachedReason_UNCACHED_REASON_SET_BECAME_DELETION
	Declined          = driver.UncachedReason_UNCACHED_REASON_DECLINED
)

func remedyFor(reason Reason) string {
	switch reason {
	case NoTenant:
		return "pass a context in which Tenants.Current finds the tenant, send the header of grpccache.TenantHeader, " +
			"or add the prefix of the keys to Tenants.Shared"
	case OtherTemplate:
		return "the keys also match another template: give each KeyTemplate and each cached method a literal start of its own"
	case Closure:
		return "no key can name these requests: send each header of the policy's vary, keep requests small, " +
			"and give the server the proto files that its callers have"
	case Unstorable:
		return "return values that the Codec can encode and read back, within the nodes' max_value_bytes and quota"
	case LostLease:
		return "the keys are written or invalidated during their loads: do so less often, and never from their own Loader"
	case SetBecameDeletion:
		return "the values of Set are too large: set Config.CompressAbove, split them, or raise the nodes' max_value_bytes"
	}
	return "see docs/guides/hit-ratio-and-staleness.md#calls-that-run-without-the-cache"
}
