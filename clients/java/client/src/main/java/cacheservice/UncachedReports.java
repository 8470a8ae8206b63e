package cacheservice;

import cacheservice.driver.v1.ReleaseLeaseRequest;
import cacheservice.driver.v1.UncachedReason;
import cacheservice.driver.v1.UncachedReport;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Function;

/** Tells the nodes of uncached calls in the background, for their statistics. */
final class UncachedReports {
  static final int MAX_WAITING = 1_000;

  /** Few, so that reports never take the place of the application's calls. */
  private static final int MAX_IN_FLIGHT = 16;

  private record Subject(String key, Uncached reason) {}

  private final Function<ReleaseLeaseRequest, CompletableFuture<?>> send;
  private final Executor executor;
  private final Map<Subject, Integer> waiting = new LinkedHashMap<>();
  private boolean isSending;

  UncachedReports(Function<ReleaseLeaseRequest, CompletableFuture<?>> send, Executor executor) {
    this.send = send;
    this.executor = executor;
  }

  void add(String key, Uncached reason) {
    var subject = new Subject(key, reason);
    synchronized (this) {
      if (waiting.size() < MAX_WAITING || waiting.containsKey(subject)) {
        waiting.merge(subject, 1, (calls, _) -> Math.clamp(calls + 1L, 1, Integer.MAX_VALUE));
      }
      if (isSending) {
        return;
      }
      isSending = true;
    }
    executor.execute(this::sendNext);
  }

  private void sendNext() {
    var calls = take().entrySet().stream().map(UncachedReports::request).map(send).toList();
    if (!calls.isEmpty()) {
      CompletableFuture.allOf(calls.toArray(CompletableFuture<?>[]::new))
          .whenCompleteAsync((_, _) -> sendNext(), executor);
    }
  }

  private synchronized Map<Subject, Integer> take() {
    var taken = new LinkedHashMap<Subject, Integer>();
    for (var subject : waiting.keySet().stream().limit(MAX_IN_FLIGHT).toList()) {
      taken.put(subject, waiting.remove(subject));
    }
    isSending = !taken.isEmpty();
    return taken;
  }

  private static ReleaseLeaseRequest request(Map.Entry<Subject, Integer> calls) {
    var reason = UncachedReason.valueOf("UNCACHED_REASON_" + calls.getKey().reason().name());
    return ReleaseLeaseRequest.newBuilder()
        .setKey(calls.getKey().key())
        .setUncached(UncachedReport.newBuilder().setReason(reason).setCalls(calls.getValue()))
        .build();
  }
}
