package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.*;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.function.ToIntFunction;

/** Splits the rows of a call into batches, and adds up their results. After an error of only some rows, it goes on. */
record Batches<A>(ToIntFunction<A> size, Function<List<A>, CompletableFuture<Long>> send) {
  private static final int MAX_ROWS = 1_000, MAX_BYTES = 100_000, MAX_LANES = 32;

  /** Sends one batch after another. */
  CompletableFuture<Long> inOrder(Collection<A> rows) { return after(completedFuture(0L), rows); }

  /**
   * A write may wait for near caches. So each namespace that has them gets batches of its own, which go beside the others.
   *
   * @param waitingNamespace returns null for a row that cannot wait
   */
  CompletableFuture<Long> apart(Collection<A> rows, Function<A, String> waitingNamespace) {
    var others = new ArrayList<A>();
    var waiting = new LinkedHashMap<String, List<A>>();
    for (var row : rows) {
      var name = waitingNamespace.apply(row);
      (name == null ? others : waiting.computeIfAbsent(name, unused -> new ArrayList<>())).add(row);
    }
    var total = inOrder(others);
    var lanes = new ArrayDeque<CompletableFuture<Long>>();
    for (var group : waiting.values()) lanes.add(after(lanes.size() < MAX_LANES ? completedFuture(0L) : lanes.remove(), group));
    for (var lane : lanes) total = total.thenCombine(lane, Long::sum);
    return total;
  }

  private CompletableFuture<Long> after(CompletableFuture<Long> total, Collection<A> rows) {
    var batches = new ArrayList<List<A>>();
    long bytes = 0;
    for (var row : rows) {
      bytes += size.applyAsInt(row);
      if (batches.isEmpty() || bytes > MAX_BYTES || batches.get(batches.size() - 1).size() == MAX_ROWS) {
        batches.add(new ArrayList<>());
        bytes = size.applyAsInt(row);
      }
      batches.get(batches.size() - 1).add(row);
    }
    for (var batch : batches) {
      var before = total;
      total = before.handle((sum, error) -> Nodes.isTransient(Nodes.unwrapped(error)) ? before : before.thenCombine(send.apply(batch), Long::sum))
          .thenCompose(next -> next);
    }
    return total;
  }
}
