package cacheservice.near;

import static java.util.concurrent.TimeUnit.SECONDS;

import cacheservice.driver.v1.CopyUse;
import cacheservice.driver.v1.HoldRequest;
import java.util.Queue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;

/** The reads that one stream's copies have served. They are reported once a second, while there are any. */
final class Uses {
  /** The reads of further keys are not reported. */
  private static final int MAX_WAITING = 10 * HoldStream.MAX_KEYS;

  /** It is apart from its copy, so that it does not keep a dropped value in memory. */
  static final class Count {
    final String key;
    final boolean isMissing;
    /** The node has counted the read that has fetched the copy. */
    final AtomicInteger unreported = new AtomicInteger(-1);

    Count(String key, boolean isMissing) {
      this.key = key;
      this.isMissing = isMissing;
    }
  }

  private final Queue<Count> waiting = new LinkedBlockingQueue<>(MAX_WAITING);
  private final AtomicBoolean isScheduled = new AtomicBoolean();
  private final ScheduledExecutorService timer;
  private final Consumer<HoldRequest.Builder> send;

  Uses(ScheduledExecutorService timer, Consumer<HoldRequest.Builder> send) {
    this.timer = timer;
    this.send = send;
  }

  /** Returns false for the read that has fetched the copy. */
  boolean count(Count count) {
    int reads = count.unreported.incrementAndGet();
    if (reads == 1) {
      if (waiting.offer(count)) schedule();
      else count.unreported.set(0);
    }
    return reads != 0;
  }

  /** Returns a message with those that have waited longest. */
  HoldRequest.Builder take() {
    var message = HoldRequest.newBuilder();
    int bytes = 0;
    for (Count count; HoldStream.hasRoom(message.getUsesCount(), bytes) && (count = waiting.poll()) != null; bytes += 3 * count.key.length()) {
      message.addUses(CopyUse.newBuilder().setKey(count.key).setReads(count.unreported.getAndSet(0)).setMissing(count.isMissing));
    }
    return message;
  }

  private void schedule() {
    if (!isScheduled.get() && isScheduled.compareAndSet(false, true)) timer.schedule(this::report, 1, SECONDS);
  }

  private void report() {
    var message = take();
    if (message.getUsesCount() > 0) send.accept(message);
    isScheduled.set(false);
    if (!waiting.isEmpty()) schedule();
  }
}
