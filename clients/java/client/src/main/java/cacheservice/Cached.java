package cacheservice;

/**
 * An entry of the cache.
 *
 * @param value null if the entry records that the row does not exist
 * @param isStale whether its time to live has ended
 */
public record Cached<T>(T value, boolean isStale) {}
