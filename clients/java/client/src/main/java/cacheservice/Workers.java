package cacheservice;

import java.util.Map;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A few threads, and one more for each that an application's callback blocks. A fixed pool would deadlock when callbacks
 * wait for the cache, and one without a queue would start a thread for each caller when thousands are woken at once.
 */
final class Workers extends ThreadPoolExecutor {
  private static final int UNBLOCKED = Math.max(8, Runtime.getRuntime().availableProcessors());
  private static final long BLOCKED_AFTER = 10 * Nodes.MS;

  private final ScheduledExecutorService timer;
  private final Map<Thread, Long> busySince = new ConcurrentHashMap<>();
  private final AtomicBoolean isWatched = new AtomicBoolean();
  private long completed;

  Workers(ThreadFactory threads, ScheduledExecutorService timer) {
    super(UNBLOCKED, Integer.MAX_VALUE, 60, TimeUnit.SECONDS, new LinkedBlockingQueue<>(), threads, (task, pool) -> task.run());
    this.timer = timer;
  }

  @Override public void execute(Runnable task) {
    super.execute(task);
    watch();
  }

  @Override protected void beforeExecute(Thread thread, Runnable task) { busySince.put(thread, System.nanoTime()); }

  @Override protected void afterExecute(Runnable task, Throwable error) { busySince.remove(Thread.currentThread()); }

  private void watch() {
    if (!getQueue().isEmpty() && isWatched.compareAndSet(false, true)) timer.schedule(this::resize, BLOCKED_AFTER, TimeUnit.NANOSECONDS);
  }

  private void resize() {
    isWatched.set(false);
    long now = System.nanoTime();
    long before = completed;
    completed = getCompletedTaskCount();
    // Threads that take turns at a monitor would only wait longer, and so count as blocked, if there were more of them.
    boolean takeTurns = completed > before;
    setCorePoolSize(UNBLOCKED + (int) busySince.entrySet().stream()
        .filter(busy -> now - busy.getValue() >= BLOCKED_AFTER && !(takeTurns && busy.getKey().getState() == Thread.State.BLOCKED))
        .count());
    watch();
  }
}
