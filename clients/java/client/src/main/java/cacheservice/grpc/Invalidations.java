package cacheservice.grpc;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import cacheservice.CacheClient;
import cacheservice.Removals;
import cacheservice.Removals.Kind;
import cacheservice.Removals.Name;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/** Decides when an interceptor's removals are left to the client's {@link Removals}. */
final class Invalidations {
  /** Confirmed by the cache, in the queue, or beyond its bound. */
  enum Result {
    DONE,
    DEFERRED,
    LOST
  }

  private final CacheClient client;
  private final Removals queue;
  private final Set<CompletableFuture<Void>> repeats = ConcurrentHashMap.newKeySet();

  Invalidations(CacheClient client) {
    this.client = client;
    queue = client.removals();
  }

  /** Whether an entry must not be served. */
  boolean covers(String key, List<String> tags) {
    return queue.contains(Kind.KEY, key)
        || tags.stream().anyMatch(tag -> queue.contains(Kind.TAG, tag));
  }

  /** Queues the names unless the cache has confirmed their removal within the limit. */
  CompletableFuture<Result> remove(List<Name> names, long limitNanos) {
    if (!client.isAvailable()) {
      return completedFuture(defer(names));
    }
    var attempts = names.stream().map(queue::attempt).toArray(CompletableFuture<?>[]::new);
    return CompletableFuture.allOf(attempts)
        .orTimeout(limitNanos, NANOSECONDS)
        .handleAsync(
            (_, error) -> error == null ? Result.DONE : defer(names), Thread::startVirtualThread);
  }

  /** For a handler that was cut short: the database may still commit its query. */
  void removeLater(List<Name> names) {
    var due = new CompletableFuture<Void>();
    repeats.add(due);
    due.thenRun(() -> defer(names)).thenRun(() -> repeats.remove(due));
    due.completeOnTimeout(null, 5, SECONDS);
  }

  private Result defer(List<Name> names) {
    return names.stream().map(queue::add).toList().contains(false) ? Result.LOST : Result.DEFERRED;
  }

  void close() {
    repeats.forEach(due -> due.complete(null));
    queue.flush();
  }
}
