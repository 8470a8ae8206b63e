package cacheservice;

import java.time.Duration;

/**
 * The answer of a token bucket.
 *
 * @param allowed whether the tokens were taken
 * @param remaining the whole tokens that are left
 * @param retryAfter when the same call would be allowed, which is zero if it was
 * @param resetAfter when the bucket is full again
 */
public record RateLimitDecision(
    boolean allowed, long remaining, Duration retryAfter, Duration resetAfter) {}
