package cacheservice.grpc;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.*;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import java.util.*;
import java.util.concurrent.*;
import java.util.logging.Logger;

/** Removes keys and tags, and keeps those whose removal has failed in a queue until it succeeds. */
final class Invalidations {
  record Name(String text, boolean isTag) {
    int size() { return text.getBytes(UTF_8).length + 160; }
  }

  /** Confirmed by the cache, in the queue, or beyond its bound. */
  enum Result { DONE, DEFERRED, LOST }

  private static final Logger LOG = Logger.getLogger("cacheservice");
  private static final int MAX_BYTES = 4 << 20, AT_ONCE = 64;

  private final CacheClient client;
  private final Metrics metrics;
  private final ScheduledThreadPoolExecutor timer = new ScheduledThreadPoolExecutor(2, task -> { // One may wait in retry.
    var thread = new Thread(task, "cacheservice-invalidations");
    thread.setDaemon(true);
    return thread;
  }, new ThreadPoolExecutor.DiscardPolicy());
  /** Each name has the number of its last failure. A removal makes up only for those before it. */
  private final Map<Name, Long> pending = new ConcurrentHashMap<>();
  private final Set<Runnable> repeats = ConcurrentHashMap.newKeySet();
  private long failures, bytes, loggedAt = System.nanoTime() - MINUTES.toNanos(1);
  private boolean isClosed;

  Invalidations(CacheClient client, Metrics metrics) {
    this.client = client;
    this.metrics = metrics;
    timer.setRemoveOnCancelPolicy(true);
    timer.setExecuteExistingDelayedTasksAfterShutdownPolicy(false);
    timer.scheduleWithFixedDelay(this::retry, 500, 500, MILLISECONDS);
  }

  /** Whether an entry must not be served. Ask before the read, which a removal could overtake. */
  boolean covers(String key, List<String> tags) {
    return pending.containsKey(new Name(key, false)) || tags.stream().anyMatch(tag -> pending.containsKey(new Name(tag, true)));
  }

  /** Queues the names unless the cache has confirmed their removal within the limit. */
  CompletableFuture<Result> remove(List<Name> names, long limitNanos) {
    var confirmed = new CompletableFuture<Boolean>();
    if (client.isAvailable()) {
      var timeout = timer.schedule(() -> confirmed.complete(false), limitNanos, NANOSECONDS);
      CompletableFuture.allOf(names.stream().map(this::attempt).toArray(CompletableFuture[]::new)).whenComplete((unused, error) -> {
        timeout.cancel(false);
        confirmed.complete(error == null);
      });
    } else {
      confirmed.complete(false);
    }
    return confirmed.thenApply(isDone -> isDone ? Result.DONE : names.stream().map(this::add).toList().contains(false) ? Result.LOST : Result.DEFERRED);
  }

  /** For a handler that was cut short: the database may still commit its query. */
  void removeLater(List<Name> names) {
    Runnable repeat = () -> names.forEach(this::add);
    repeats.add(repeat);
    timer.schedule(() -> {
      repeat.run();
      repeats.remove(repeat);
    }, 5, SECONDS);
  }

  private CompletableFuture<?> attempt(Name name) { return name.isTag ? client.invalidateTagAsync(name.text) : client.deleteAsync(name.text); }

  private synchronized boolean add(Name name) {
    if (isClosed || !pending.containsKey(name) && bytes + name.size() > MAX_BYTES) {
      drop(isClosed ? "the interceptor is closed" : "too many to remember");
      return false;
    }
    if (pending.put(name, ++failures) == null) {
      bytes += name.size();
      metrics.pending(1);
    }
    return true;
  }

  private synchronized void forget(Name name, long failure, String dropReason) {
    if (!pending.remove(name, failure)) return;
    bytes -= name.size();
    metrics.pending(-1);
    if (dropReason != null) drop(dropReason);
  }

  private void drop(String reason) {
    metrics.dropped();
    if (System.nanoTime() - loggedAt < MINUTES.toNanos(1)) return;
    loggedAt = System.nanoTime();
    LOG.severe("invalidations have failed, and old responses may be served until they expire: " + reason);
  }

  /** Goes through the queue in a random order, until a whole batch fails. */
  private void retry() {
    var due = new ArrayList<>(Map.copyOf(pending).entrySet());
    Collections.shuffle(due);
    for (int start = 0; start < due.size(); start += AT_ONCE) {
      var batch = due.subList(start, Math.min(due.size(), start + AT_ONCE));
      var results = batch.stream().map(each -> attempt(each.getKey()).handle((unused, error) -> {
        boolean isFinal = error instanceof CacheServiceException.InvalidArgument || error instanceof CacheServiceException.PermissionDenied;
        if (error == null || isFinal) forget(each.getKey(), each.getValue(), isFinal ? error.getMessage() : null);
        return error == null || isFinal;
      })).toList();
      if (!results.stream().map(CompletableFuture::join).toList().contains(true)) return;
    }
  }

  /** Makes a last attempt, and gives up what is left. */
  void close() {
    repeats.forEach(Runnable::run);
    repeats.clear();
    synchronized (this) {
      isClosed = true;
    }
    timer.shutdown();
    retry();
    pending.forEach((name, failure) -> forget(name, failure, "the interceptor is closed"));
  }
}
