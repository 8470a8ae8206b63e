package cacheservice.spring;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.PermissionDenied;
import cacheservice.CacheServiceException.Unauthenticated;
import java.util.ArrayList;
import java.util.Collections;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.LongAdder;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.scheduling.concurrent.CustomizableThreadFactory;

/** Removes entries. What the cluster has not confirmed is repeated in the background, so that the write succeeds. */
final class Evictions implements AutoCloseable {
  private static final Log LOG = LogFactory.getLog(Evictions.class);
  /** A key has at most a kilobyte. */
  static final int MAX_PENDING = 10_000;
  /** Bounds the wait at the application's end. Removals that fail again go to the back of the queue. */
  private static final long ROUND_NANOS = TimeUnit.SECONDS.toNanos(5);

  private record Removal(String text, boolean isPrefix) {}

  final LongAdder dropped = new LongAdder();
  private final Set<Removal> pending = Collections.synchronizedSet(new LinkedHashSet<>());
  private final CacheClient client;
  private final ScheduledExecutorService timer;

  Evictions(CacheClient client) {
    this.client = client;
    var threads = new CustomizableThreadFactory("cacheservice-evictions-");
    threads.setDaemon(true);
    timer = Executors.newSingleThreadScheduledExecutor(threads);
    timer.scheduleWithFixedDelay(this::repeat, 500, 500, TimeUnit.MILLISECONDS);
  }

  int pending() {
    return pending.size();
  }

  /** Returns whether an entry is known to have been removed. Throws an error that repeating would not mend. */
  boolean delete(String key) {
    return attempt(new Removal(key, false));
  }

  boolean clear(String prefix) {
    return attempt(new Removal(prefix, true));
  }

  private boolean attempt(Removal removal) {
    try {
      if (client.isAvailable()) {
        return removal.isPrefix() ? client.invalidatePrefix(removal.text()) > 0 : client.delete(removal.text());
      }
    } catch (Unauthenticated | PermissionDenied | InvalidArgument error) {
      dropped.increment();
      throw error;
    } catch (CacheServiceException error) {
      LOG.debug("the eviction of " + removal.text() + " has failed", error);
    }
    if (pending.size() < MAX_PENDING || pending.contains(removal)) {
      pending.add(removal);
    } else {
      dropped.increment();
      LOG.error("too many evictions wait for the cache, so " + removal.text() + " stays until it expires");
    }
    return false;
  }

  private synchronized void repeat() {
    long start = System.nanoTime();
    // Each is removed before its attempt, so that an equal one that is added meanwhile gets a later attempt.
    for (Removal removal : new ArrayList<>(pending)) {
      if (!client.isAvailable() || System.nanoTime() - start > ROUND_NANOS) return;
      pending.remove(removal);
      try {
        attempt(removal);
      } catch (RuntimeException error) {
        LOG.error(removal.text() + " stays in the cache until it expires", error);
      }
    }
  }

  @Override
  public void close() {
    timer.shutdown();
    repeat();
    if (!pending.isEmpty()) {
      LOG.error(pending.size() + " evictions have not reached the cache, so old values stay until they expire");
    }
  }
}
