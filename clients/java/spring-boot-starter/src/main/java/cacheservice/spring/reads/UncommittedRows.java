package cacheservice.spring.reads;

import cacheservice.ReadTime;

/**
 * Remembers when this thread may last have got rows that will never be committed: at READ
 * UNCOMMITTED, or before a rollback. A session that was open then may still have their entities.
 */
final class UncommittedRows {
  private static final ThreadLocal<long[]> LAST_NANOS = new ThreadLocal<>();

  private UncommittedRows() {}

  static void note() {
    // An array keeps no class of the application alive in a container's thread.
    LAST_NANOS.set(new long[] {System.nanoTime()});
  }

  static boolean wereReadSince(ReadTime time) {
    return LAST_NANOS.get() instanceof long[] last && last[0] - time.nanos() >= 0;
  }
}
