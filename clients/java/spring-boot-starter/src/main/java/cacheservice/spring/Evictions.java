package cacheservice.spring;

import static cacheservice.Log.quoted;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.PermissionDenied;
import cacheservice.CacheServiceException.Unauthenticated;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.ValueCodec;
import java.util.*;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.LongAdder;
import java.util.function.BooleanSupplier;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.scheduling.concurrent.CustomizableThreadFactory;

/**
 * Removes entries. What the cluster has not confirmed is repeated in the background, so that the write succeeds. The
 * caller gets the error if that is not sure to happen: the nodes refuse, the queue is full, or the process is a script.
 */
final class Evictions implements AutoCloseable {
  private static final Log LOG = LogFactory.getLog(Evictions.class);
  /** For each of the two queues. A key has at most a kilobyte. */
  static final int MAX_PENDING = 10_000;
  /** Bounds the wait at the application's end. Removals that fail again go to the back of the queue. */
  private static final long ROUND_NANOS = TimeUnit.SECONDS.toNanos(5);

  private record Removal(String text, boolean isPrefix) {}

  final LongAdder dropped = new LongAdder();
  private final Set<Removal> deletions = Collections.synchronizedSet(new LinkedHashSet<>());
  /** A queue of their own, because in an outage each miss may cause a put. */
  private final Set<Removal> failedPuts = Collections.synchronizedSet(new LinkedHashSet<>());
  /** The one that {@link #retry} has taken out of its queue. */
  private volatile Removal attempted;
  private volatile boolean hasEverFailed;
  private final CacheClient client;
  private final ValueCodec<Boolean> isAdded;
  private final BooleanSupplier hasStarted;
  private final ScheduledExecutorService timer;

  /** @param hasStarted whether the application has started its servers and listeners, if it has any */
  Evictions(CacheClient client, ValueFormat format, BooleanSupplier hasStarted) {
    this.client = client;
    this.hasStarted = hasStarted;
    isAdded = ValueCodec.of(unused -> null, format::isAdded);
    var threads = new CustomizableThreadFactory("cacheservice-evictions-");
    threads.setDaemon(true);
    timer = Executors.newSingleThreadScheduledExecutor(threads);
    timer.scheduleWithFixedDelay(this::retry, 500, 500, TimeUnit.MILLISECONDS);
  }

  int pending() {
    return deletions.size() + failedPuts.size();
  }

  /** Whether the key's entry still has to be removed, and so is a miss. Ask before the read, which a removal could overtake. */
  boolean covers(String key, String prefix) {
    return hasEverFailed && (isPending(new Removal(key, false)) || isPending(new Removal(prefix, true)));
  }

  /** In this order, it finds a removal that leaves its queue or returns to it meanwhile. */
  private boolean isPending(Removal removal) {
    return isQueued(removal) || removal.equals(attempted) || isQueued(removal);
  }

  private boolean isQueued(Removal removal) {
    return deletions.contains(removal) || failedPuts.contains(removal);
  }

  /** Returns whether an entry is known to have been removed. */
  boolean delete(String key) {
    return remove(new Removal(key, false));
  }

  boolean clear(String prefix) {
    return remove(new Removal(prefix, true));
  }

  void deleteInsteadOfPut(String key) {
    var removal = new Removal(key, false);
    try {
      send(removal);
    } catch (CacheServiceException error) {
      if (!enqueue(removal, failedPuts, error)) LOG.error("too many puts wait for the cache, so " + quoted(key) + " stays until it expires");
    }
  }

  /** Repeats a transaction's evictions, all of them even if one throws. What putIfAbsent has stored since may be a lock. */
  void repeat(Collection<String> keys, Collection<String> prefixes) {
    var left = new LinkedHashSet<>(keys);
    try {
      if (!left.isEmpty()) {
        client.getAll(keys, isAdded).forEach((key, isLock) -> { if (isLock) left.remove(key); });
        client.deleteAll(left);
        left.clear();
      }
    } catch (CacheServiceException error) {
      LOG.debug("a transaction's evictions are tried one by one", error);
    }
    var removals = new ArrayList<Removal>();
    left.forEach(key -> removals.add(new Removal(key, false)));
    prefixes.forEach(prefix -> removals.add(new Removal(prefix, true)));
    CacheServiceException failure = null;
    for (Removal removal : removals) {
      try {
        remove(removal);
      } catch (CacheServiceException error) {
        failure = error;
      }
    }
    if (failure != null) throw failure;
  }

  private boolean remove(Removal removal) {
    try {
      return send(removal);
    } catch (CacheServiceException error) {
      if (!enqueue(removal, deletions, error)) {
        throw unavailable(removal, MAX_PENDING + " evictions already wait for the cache", error);
      }
      if (isScript()) throw unavailable(removal, "this process may end before the cache responds", error);
      return false;
    }
  }

  private boolean send(Removal removal) {
    if (!client.isAvailable()) throw new Unavailable("no node responds");
    return removal.isPrefix() ? client.invalidatePrefix(removal.text()) > 0 : client.delete(removal.text());
  }

  /** Returns false if the queue is full. Throws an error that repeating would not mend. */
  private boolean enqueue(Removal removal, Set<Removal> queue, CacheServiceException error) {
    boolean isRefusal = error instanceof Unauthenticated || error instanceof PermissionDenied || error instanceof InvalidArgument;
    boolean fits = queue.size() < MAX_PENDING || queue.contains(removal);
    if (isRefusal || !fits) dropped.increment();
    if (isRefusal) throw error;
    hasEverFailed = true;
    if (fits) queue.add(removal);
    return fits;
  }

  private static CacheServiceException unavailable(Removal removal, String reason, Throwable cause) {
    return (CacheServiceException) new Unavailable(quoted(removal.text()) + " is not evicted, and " + reason).initCause(cause);
  }

  /** Whether only this thread keeps the process alive. Servers, listeners and schedulers have threads that do. */
  private boolean isScript() {
    Thread current = Thread.currentThread();
    if (current.isDaemon() || !hasStarted.getAsBoolean()) return false;
    ThreadGroup all = current.getThreadGroup();
    while (all.getParent() != null) all = all.getParent();
    var threads = new Thread[2 * all.activeCount()];
    return Arrays.stream(threads, 0, all.enumerate(threads)).allMatch(thread -> thread == current || thread.isDaemon());
  }

  private synchronized void retry() {
    long start = System.nanoTime();
    for (Set<Removal> queue : List.of(deletions, failedPuts)) {
      // Each is removed before its attempt, so that an equal one that is added meanwhile gets a later attempt.
      for (Removal removal : new ArrayList<>(queue)) {
        if (!client.isAvailable() || System.nanoTime() - start > ROUND_NANOS) return;
        attempted = removal;
        queue.remove(removal);
        try {
          send(removal);
        } catch (Unauthenticated | PermissionDenied | InvalidArgument error) {
          dropped.increment();
          LOG.error(quoted(removal.text()) + " stays in the cache until it expires", error);
        } catch (RuntimeException error) {
          queue.add(removal); // Even if another has taken its place, since its caller can no longer be told.
        }
        attempted = null;
      }
    }
  }

  @Override
  public void close() {
    timer.shutdown();
    retry();
    if (pending() > 0) LOG.error(pending() + " evictions have not reached the cache, so old values stay until they expire");
  }
}
