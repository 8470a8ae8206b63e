package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;

import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.OutcomeUnknown;
import cacheservice.CacheServiceException.Overloaded;
import cacheservice.CacheServiceException.Unavailable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;

/**
 * The attempts of one call, by "Retries" and "Order of writes" in clients/conformance/PROTOCOL.md.
 * They follow each other, so its fields need no lock. Times are by {@link System#nanoTime}.
 */
abstract sealed class Call<R> extends CompletableFuture<R> permits KeyCall, UnaryCall {
  /** What a call needs to be repeated safely. */
  enum Kind {
    /** A read, or the end of a lease, whose token makes it safe. */
    PLAIN,
    /** A read that may wait on the node, each attempt of which may take all the time. */
    WAITING,
    /** A write with a request id. */
    WRITE,
    /** A write that keeps a lock, and so must not wait for the repeat of an invalidation. */
    RENEWAL,
    /** A message, which is sent again only if it is known not to be executed. */
    ONCE;

    boolean isWrite() {
      return this != PLAIN && this != WAITING;
    }
  }

  /** For a future to which none of the application's code is chained, and nothing that blocks. */
  static final Executor DIRECT = Runnable::run;

  final Nodes nodes;
  final Kind kind;
  final Tracing.Parent trace;
  final long start = System.nanoTime();

  /** When the current attempt expires. */
  long end;

  int attempts;
  boolean mayBeExecuted;
  private final long limit;
  private final Executor callbacks;
  private long attemptStart;
  private long retryUntil;

  /** Until then, a node may execute an attempt that was lost. */
  private long inDoubtUntil = start;

  private int unanswered;
  private CacheServiceException lastOfNode;

  /** {@code callbacks} completes the future. */
  Call(Nodes nodes, Kind kind, long limit, Executor callbacks) {
    this.nodes = nodes;
    this.kind = kind;
    this.limit = limit;
    this.callbacks = callbacks;
    trace = nodes.tracing.parent();
    retryUntil = start + limit;
  }

  /** Sends an attempt, which ends in {@link #succeeded} or {@link #failed}. */
  abstract void transmit();

  /** Runs before the future is completed. */
  void ending() {}

  /** Gets a result that no caller takes. */
  void unwanted(R result) {}

  /** Returns whether the error only asks for another attempt, which can follow at once. */
  abstract boolean asksAgain(CacheServiceException error);

  final Call<R> begin() {
    if (kind != Kind.WRITE && kind != Kind.ONCE || nodes.doubts.isEmpty()) {
      attempt(start);
      return this;
    }
    nodes
        .doubts
        .settled(limit)
        .whenComplete((_, error) -> {
          if (error == null) {
            attempt(System.nanoTime());
          } else {
            end(null, error);
          }
        });
    return this;
  }

  private void attempt(long now) {
    if (nodes.isClosed()) {
      end(null, new Unavailable("the client is closed"));
      return;
    }
    long left = start + limit - now;
    attemptStart = now;
    end = now + (kind == Kind.WAITING ? left : Math.min(left, Math.min(limit / 2, 10 * SECOND)));
    attempts++;
    transmit();
  }

  final void succeeded(R result) {
    nodes.responded();
    end(result, null);
  }

  /** {@code wasSent} is false if no node can execute the attempt. */
  final void failed(CacheServiceException error, boolean wasSent) {
    long now = System.nanoTime();
    boolean isUnanswered = error instanceof Unavailable || error instanceof DeadlineExceeded;
    if (kind.isWrite() && wasSent && isUnanswered) {
      // A node says so if a message's outcome is unknown.
      boolean isRefused =
          error.metadata().containsKey("resend")
              || kind == Kind.ONCE
                  && error.isFromNode()
                  && error instanceof Unavailable
                  && !(error instanceof OutcomeUnknown);
      mayBeExecuted |= !isRefused;
      if (!error.isFromNode()) {
        inDoubtUntil = end;
      }
    }
    if (kind == Kind.WAITING) {
      if (now - attemptStart > nodes.timeout) { // It has waited, so earlier failures are past.
        retryUntil = start + limit;
        unanswered = 0;
        lastOfNode = null;
      }
      if (retryUntil - now > nodes.timeout) {
        retryUntil = now + nodes.timeout;
      }
      // A node's own deadline for the key's primary is no end of the wait.
      if (error instanceof DeadlineExceeded
          && error.isFromNode()
          && start + limit - now > Math.max(nodes.timeout, limit / 2)) {
        error = new Unavailable(error.getMessage());
      }
    }
    retry(error, wasSent, now);
  }

  private void retry(CacheServiceException error, boolean wasSent, long now) {
    boolean asksAgain = asksAgain(error);
    if (error.isFromNode() && !asksAgain) {
      lastOfNode = error;
    }
    if (!error.isFromNode() && !asksAgain) {
      unanswered++;
    }
    long pause =
        attempts < 8 && (asksAgain || attempts == 1)
            ? 0
            : Math.min(200, 5L << Math.min(attempts, 6)) * MS;
    if (error instanceof Overloaded) {
      pause = (long) (error.retryAfter(100).toNanos() * (1 + Math.random() / 2));
    }
    boolean isOver =
        now + pause - retryUntil >= 0
            || unanswered >= 5 + nodes.seeds.size()
            || nodes.isClosed()
            || kind == Kind.WAITING && error instanceof DeadlineExceeded
            || kind == Kind.ONCE && mayBeExecuted;
    if ((asksAgain || Nodes.isTransient(error)) && !isOver) {
      if (!wasSent) {
        nodes.reconnect();
      }
      nodes.track(this);
      nodes.schedule(this, pause, () -> attempt(System.nanoTime()));
      return;
    }
    if (!error.isFromNode() && Nodes.isTransient(error)) {
      nodes.probe();
    }
    var reported = reported(error);
    // A write ends only when none of its attempts can be executed any more, so that the caller's
    // next one comes after it.
    if (inDoubtUntil - now <= 0 || nodes.isClosed()) {
      end(null, reported);
    } else {
      nodes.track(this);
      nodes.schedule(this, inDoubtUntil - now, () -> end(null, reported));
    }
  }

  private Throwable reported(CacheServiceException last) {
    var error =
        last.metadata().containsKey("clock_id")
            ? new DeadlineExceeded("the write did not reach a node in time")
            : last;
    if (!Nodes.isTransient(error)) {
      return error;
    }
    var before =
        lastOfNode == null || lastOfNode == error
            ? ""
            : "; before that: " + lastOfNode.getMessage();
    if (mayBeExecuted) {
      return new OutcomeUnknown("the write may have been executed: " + error.getMessage() + before)
          .initCause(error);
    }
    if (nodes.isClosed()) {
      return new Unavailable("the client is closed");
    }
    return error instanceof DeadlineExceeded && lastOfNode != null && !error.isFromNode()
        ? lastOfNode
        : error;
  }

  final void end(R result, Throwable error) {
    ending();
    if (callbacks == DIRECT) {
      deliver(result, error);
    } else {
      callbacks.execute(() -> deliver(result, error));
    }
  }

  private void deliver(R result, Throwable error) {
    if (error != null) {
      completeExceptionally(error);
    } else if (!complete(result)) {
      unwanted(result);
    }
  }
}
