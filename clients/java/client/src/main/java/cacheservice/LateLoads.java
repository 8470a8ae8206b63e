package cacheservice;

import java.util.concurrent.atomic.AtomicReferenceArray;

/**
 * The namespaces whose loaders have lately returned a value after their caller had left. Such a value may be incomplete,
 * and gRPC does not show whether a loader has looked at its context. So a database that is slower than the callers'
 * deadlines fills the cache only if its loaders get a context of their own. Namespaces with equal hashes count as one.
 */
final class LateLoads {
  private final AtomicReferenceArray<Long> seenAt = new AtomicReferenceArray<>(4_096);

  void note(String key) { seenAt.set(slot(key), System.nanoTime()); }

  boolean areRecent(String key) {
    var time = seenAt.get(slot(key));
    return time != null && System.nanoTime() - time < 60 * Nodes.SECOND;
  }

  private int slot(String key) { return Math.floorMod(StoredClient.namespaceOf(key).hashCode(), seenAt.length()); }
}
