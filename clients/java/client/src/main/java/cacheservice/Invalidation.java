package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;

import cacheservice.CacheServiceException.Internal;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.OutcomeUnknown;
import cacheservice.CacheServiceException.Overloaded;
import io.grpc.Context;
import io.grpc.MethodDescriptor;

/**
 * One removal by tags or by a prefix, by "Invalidations that fail" in the client protocol. It has
 * no request id, so a later attempt does not stop an earlier one. Its methods block.
 */
final class Invalidation<Q, R> {
  private static final long MAX_REPEAT = 60 * SECOND;

  private final Q request;
  private final Nodes nodes;
  private final MethodDescriptor<Q, R> method;
  private final String prefix;
  private final Tracing.Parent trace;

  /** Whether an attempt may have reached only some nodes. */
  private boolean isInDoubt;

  /** Until then, a node may execute an attempt that was lost. */
  private long lostUntil = System.nanoTime();

  private boolean hasHadDryRun;

  /** All keys that it may remove have the {@code prefix}. */
  Invalidation(Nodes nodes, MethodDescriptor<Q, R> method, Q request, String prefix) {
    this.nodes = nodes;
    this.method = method;
    this.request = request;
    this.prefix = prefix;
    trace = nodes.tracing.parent();
  }

  /**
   * Tries for so long. After a failure whose outcome is unknown, later writes wait for a repeat.
   */
  R run(long limit) {
    long deadline = System.nanoTime() + limit;
    if (!nodes.doubts.isEmpty()) {
      Blocking.join(nodes.doubts.settled(limit));
    }
    CacheServiceException lastOfNode = null;
    for (int round = 0, unanswered = 0; ; round++) {
      long now = System.nanoTime();
      var reply = attempt(now + Math.min(deadline - now, Math.min(limit / 2, 10 * SECOND)));
      var error = reply.error();
      if (error != null && error.isFromNode()) {
        lastOfNode = error;
      }
      if (error != null && !error.isFromNode()) {
        unanswered++;
      }
      long pause =
          error instanceof Overloaded
              ? error.retryAfter(100).toNanos()
              : round == 0 ? 0 : Nodes.backoff(round, 200 * MS);
      // Until it expires, a lost attempt could choose a higher version than the next one.
      if (mustBeRepeated()) {
        pause = Math.max(pause, lostUntil - System.nanoTime());
      }
      boolean goesOn =
          Nodes.isTransient(error)
              && unanswered < 5 + nodes.seeds.size()
              && System.nanoTime() + pause - deadline < 0;
      if (goesOn && nodes.sleep(pause)) {
        continue;
      }
      if (Nodes.isTransient(error) && !error.isFromNode()) {
        nodes.probe();
      }
      if (mustBeRepeated()) {
        nodes.doubts.add(this);
      } else {
        awaitLostAttempts();
      }
      if (error == null) {
        return reply.response();
      }
      var named = lastOfNode != null && !error.isFromNode() ? lastOfNode : error;
      if (!isInDoubt || !Nodes.isTransient(error)) {
        throw named;
      }
      throw (OutcomeUnknown)
          new OutcomeUnknown("the invalidation may have been executed: " + named.getMessage())
              .initCause(named);
    }
  }

  private void awaitLostAttempts() {
    long left = lostUntil - System.nanoTime();
    if (left > 0) {
      nodes.sleep(left);
    }
  }

  /**
   * Makes attempts until the outcome is known. Slow ones double the timeout, so that a long sweep
   * fits.
   */
  void repeat() {
    long timeout = Math.max(nodes.timeout, SECOND);
    for (int round = 0; mustBeRepeated(); round++) {
      awaitLostAttempts();
      long began = System.nanoTime();
      var error = attempt(began + timeout).error();
      if (!isInDoubt || error instanceof InvalidArgument) {
        return;
      } // The lost attempt has failed in the same way.
      if (!Nodes.isTransient(error)) {
        Log.warn(
            "repeat",
            "writes wait, because an invalidation cannot be repeated: " + error.getMessage());
      }
      if (System.nanoTime() - began > timeout / 3) {
        timeout = Math.max(timeout, Math.min(2 * timeout, MAX_REPEAT));
      }
      if (!nodes.sleep(Nodes.backoff(round, SECOND))) {
        return;
      }
    }
  }

  /**
   * Calls until a node knows the deadline. The dry run keeps a client without the right from ever
   * needing a repeat.
   */
  private UnaryCall.Reply<R> attempt(long end) {
    while (true) {
      var deadlines =
          hasHadDryRun || !mayProtect() ? nodes.clocks.deadlines(end) : NodeClocks.UNKNOWN;
      var previous = Context.ROOT.attach();
      UnaryCall.Reply<R> reply;
      try {
        reply =
            UnaryCall.send(nodes.router, method, request, end, UnaryCall.headers(deadlines, trace))
                .join();
      } finally {
        Context.ROOT.detach(previous);
      }
      if (reply.error() != null && nodes.clocks.learn(reply.error())) {
        hasHadDryRun = true;
        continue;
      }
      if (!reply.wasSent()) {
        nodes.reconnect();
      }
      note(reply.error(), reply.wasSent() && !deadlines.equals(NodeClocks.UNKNOWN), end);
      nodes.holder.invalidated();
      return reply;
    }
  }

  private void note(CacheServiceException error, boolean mayHaveBegun, long end) {
    var outcome = error == null ? "applied" : error.metadata().getOrDefault("invalidation", "");
    if (outcome.equals("applied")) {
      isInDoubt = false;
    } else if (mayHaveBegun
        && outcome.isEmpty()
        && (Nodes.isTransient(error) || error instanceof Internal)) {
      isInDoubt = true;
      if (!error.isFromNode() || mayProtect() && !(error instanceof Overloaded)) {
        lostUntil = end;
      }
    }
  }

  private boolean mustBeRepeated() {
    return isInDoubt && mayProtect();
  }

  /** Whether a key with the prefix may be strict or journaled. Others may be evicted anyway. */
  private boolean mayProtect() {
    var topology = nodes.router.topology();
    var keys = topology.getProtectedKeys();
    if (topology.getMembersCount() == 0) {
      return true;
    }
    if (prefix.contains(":")) {
      return keys.getByDefault()
          != keys.getExceptionsList().contains(StoredClient.namespaceOf(prefix));
    }
    return keys.getByDefault()
        || keys.getExceptionsList().stream().anyMatch(name -> name.startsWith(prefix));
  }
}
