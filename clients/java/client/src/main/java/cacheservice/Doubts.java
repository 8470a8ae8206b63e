package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.DeadlineExceeded;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Holds a client's writes back while an invalidation of unknown outcome is repeated, which could
 * otherwise remove them later. New invalidations wait like writes, so there are at most as many
 * repeats as there were calls at once.
 */
final class Doubts {
  private final Nodes nodes;
  private volatile CompletableFuture<Void> repeated = completedFuture(null);

  /** The writes that wait. A future would keep those that have given up. */
  private final Set<CompletableFuture<Void>> waiting = ConcurrentHashMap.newKeySet();

  Doubts(Nodes nodes) {
    this.nodes = nodes;
  }

  boolean isEmpty() {
    return repeated.isDone();
  }

  synchronized void add(Invalidation<?, ?> invalidation) {
    repeated =
        CompletableFuture.allOf(
            repeated, CompletableFuture.runAsync(invalidation::repeat, nodes.executor));
    repeated.whenCompleteAsync(
        (_, _) -> {
          if (isEmpty()) {
            waiting.forEach(turn -> turn.complete(null));
          }
        },
        nodes.executor);
  }

  /** The future fails unless all repeats end within the limit. */
  CompletableFuture<Void> settled(long limit) {
    var turn = nodes.<Void>newFuture();
    waiting.add(turn);
    turn.whenComplete((_, _) -> waiting.remove(turn));
    if (isEmpty()) {
      turn.complete(null);
    }
    nodes.schedule(
        turn,
        limit,
        () ->
            turn.completeExceptionally(
                new DeadlineExceeded("an invalidation of unknown outcome must be repeated first")));
    return turn;
  }
}
