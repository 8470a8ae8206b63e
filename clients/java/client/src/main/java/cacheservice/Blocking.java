package cacheservice;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.CacheServiceException.Cancelled;
import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.InvalidArgument;
import io.grpc.Context;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;

/** The ways in which an application's thread waits. Errors get the stack of that thread. */
final class Blocking {
  private Blocking() {}

  /** For a write, which ends only when it can no longer be executed. */
  static <T> T join(CompletableFuture<T> future) {
    try {
      return future.join();
    } catch (CompletionException error) {
      if (error.getCause() instanceof CacheServiceException cause) {
        throw (CacheServiceException) cause.fillInStackTrace();
      }
      throw error;
    }
  }

  /** For a read. An interrupt fails the future, and stays set. */
  static <T> T await(CompletableFuture<T> future) {
    try {
      return future.get();
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      future.completeExceptionally(interrupted());
    } catch (ExecutionException expected) {
      // It is thrown below.
    }
    return join(future);
  }

  /** For a wait, which also ends with the caller's gRPC context. */
  static <T> T awaitInContext(CompletableFuture<T> future) {
    var context = Context.current();
    Context.CancellationListener listener = ended -> future.completeExceptionally(errorOf(ended));
    context.addListener(listener, Call.DIRECT);
    try {
      return await(future);
    } finally {
      context.removeListener(listener);
    }
  }

  static void pause(Nodes nodes, long delay) {
    var woken = nodes.<Void>newFuture();
    nodes.schedule(woken, delay, () -> woken.complete(null));
    awaitInContext(woken);
  }

  /** Returns why the caller wants no result any more, or null. */
  static CacheServiceException whyCallerLeft() {
    if (Thread.currentThread().isInterrupted()) {
      return interrupted();
    }
    return Context.current().isCancelled() ? errorOf(Context.current()) : null;
  }

  static void requireCaller() {
    if (whyCallerLeft() instanceof CacheServiceException error) {
      throw error;
    }
  }

  /** Converts the limit of a wait. Beyond a century, it is as good as none. */
  static long nanos(String name, Duration time) {
    if (time.isNegative()) {
      throw new InvalidArgument(name + " must not be negative, got " + time);
    }
    return Math.min(NANOSECONDS.convert(time), Long.MAX_VALUE / 3);
  }

  private static Cancelled interrupted() {
    return new Cancelled("the thread was interrupted");
  }

  private static CacheServiceException errorOf(Context ended) {
    return Nodes.timeLeft(ended, 1) > 0
        ? new Cancelled("the caller has left")
        : new DeadlineExceeded("the caller's deadline has passed");
  }
}
