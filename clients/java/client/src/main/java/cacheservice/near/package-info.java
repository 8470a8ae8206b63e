/**
 * The near cache, by "Near caches" in clients/conformance/PROTOCOL.md. It is public only for {@code CacheClient}, and may
 * change in any release. Applications use {@link cacheservice.NearCache}.
 *
 * <p>A hit takes no lock. A thread may take the lock of the copies while it has that of a stream, but not the reverse.
 */
package cacheservice.near;
