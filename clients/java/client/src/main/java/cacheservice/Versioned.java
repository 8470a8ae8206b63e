package cacheservice;

/**
 * An entry, with what a conditional write needs.
 *
 * @param value null if the entry records that the row does not exist
 * @param isStale whether its time to live has ended
 */
public record Versioned<T>(T value, long version, boolean isStale) {}
