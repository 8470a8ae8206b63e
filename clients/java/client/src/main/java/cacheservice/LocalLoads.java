package cacheservice;

import cacheservice.driver.v1.SetRequest;
import cacheservice.v1.ErrorKind;
import java.util.*;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;

/** The loads that run without a lease, which the callers of one process share, and their permits. */
final class LocalLoads {
  /**
   * @param entry null if the load has nothing to share
   * @param slowFailure null unless it has failed slowly, with an error that is no answer
   * @param decides false if it was abandoned or is overdue
   */
  record Outcome(SetRequest entry, ErrorKind slowFailure, boolean decides) {
    static final Outcome NONE = new Outcome(null, null, false);
  }

  /** Is complete when the load has ended or is overdue. */
  static final class Load extends CompletableFuture<Outcome> {
    /** The value of an overdue load, which its callers take unless they have another by then. */
    final CompletableFuture<Outcome> late = new CompletableFuture<>();
    /** Is complete when the caller that loads and all that wait for it have left. */
    final CompletableFuture<Void> unwanted = new CompletableFuture<>();
    private final AtomicInteger callers = new AtomicInteger(1);
    private final Runnable freePermit;

    /** @param freePermit frees the permit at its origin */
    Load(Runnable freePermit) { this.freePermit = freePermit; }

    void enter() { callers.incrementAndGet(); }

    void leave() { if (callers.decrementAndGet() == 0) unwanted.complete(null); }

    void end(Outcome outcome) {
      freePermit.run();
      if (!complete(outcome)) late.complete(outcome);
    }
  }

  final Map<String, Load> running = new ConcurrentHashMap<>();
  private final Set<CompletableFuture<Outcome>> holders = new HashSet<>();
  private final Map<CompletableFuture<Outcome>, CompletableFuture<Void>> queue = new LinkedHashMap<>();
  final int limit;

  LocalLoads(int limit) { this.limit = limit; }

  /** After a write of the key, no later caller may share the load that is running. */
  void forget(String key) { running.remove(key); }

  /** Returns a future for a permit. The load holds it, or its place in the queue, until it is complete. */
  CompletableFuture<Void> admit(CompletableFuture<Outcome> load) {
    var permit = new CompletableFuture<Void>();
    synchronized (this) {
      queue.put(load, permit);
    }
    grant(null);
    load.whenComplete((outcome, error) -> grant(load));
    return permit;
  }

  private synchronized void grant(CompletableFuture<Outcome> ended) {
    queue.remove(ended);
    holders.remove(ended);
    while (holders.size() < limit && !queue.isEmpty()) {
      var next = queue.keySet().iterator().next();
      holders.add(next);
      queue.remove(next).complete(null);
    }
  }
}
