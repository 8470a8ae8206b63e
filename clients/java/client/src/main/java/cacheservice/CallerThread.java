package cacheservice;

import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinWorkerThread;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.locks.LockSupport;

/** Runs the callbacks of one blocking call in the thread that waits for it, so that no third thread has to be woken. */
final class CallerThread implements Executor {
  private final Thread thread = Thread.currentThread();
  private final Executor afterwards;
  private final Queue<Runnable> tasks = new ArrayDeque<>(2);
  private boolean hasLeft;

  /** @param afterwards takes the callbacks that come when the caller has left */
  CallerThread(Executor afterwards) { this.afterwards = afterwards; }

  @Override public void execute(Runnable task) {
    if (offer(task)) LockSupport.unpark(thread);
    else afterwards.execute(task);
  }

  /** Runs callbacks until the future is done. An interrupt calls {@code onInterrupt}, and is set again at the end. */
  void runUntil(CompletableFuture<?> future, Runnable onInterrupt) {
    future.whenComplete((result, error) -> { if (Thread.currentThread() != thread) LockSupport.unpark(thread); });
    boolean wasInterrupted = false;
    try {
      while (!future.isDone()) {
        if (Thread.interrupted()) {
          wasInterrupted = true;
          onInterrupt.run();
        } else {
          var task = poll();
          if (task != null) task.run();
          else if (!future.isDone()) park(future);
        }
      }
    } finally {
      if (wasInterrupted) thread.interrupt();
    }
  }

  /** A fork-join pool gets another worker meanwhile, since the load that this caller waits for may need one. */
  private void park(CompletableFuture<?> future) {
    if (!(thread instanceof ForkJoinWorkerThread)) {
      LockSupport.park(this);
      return;
    }
    try {
      ForkJoinPool.managedBlock(new ForkJoinPool.ManagedBlocker() {
        @Override public boolean isReleasable() { return future.isDone() || hasTasks(); }

        @Override public boolean block() {
          if (!isReleasable()) LockSupport.park(CallerThread.this); // Starting a worker may have used up the permit.
          return true;
        }
      });
    } catch (InterruptedException | RejectedExecutionException error) { // The pool is stopping or full, but a write must not end early.
      if (!future.isDone() && !hasTasks()) LockSupport.park(this);
    }
  }

  /** Must be called in any case. */
  void leave() {
    synchronized (this) { hasLeft = true; }
    for (Runnable task; (task = poll()) != null; ) afterwards.execute(task);
  }

  private synchronized boolean offer(Runnable task) { return !hasLeft && tasks.add(task); }

  private synchronized boolean hasTasks() { return !tasks.isEmpty(); }

  private synchronized Runnable poll() { return tasks.poll(); }
}
