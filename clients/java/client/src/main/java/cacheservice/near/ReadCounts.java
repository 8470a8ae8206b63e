package cacheservice.near;

import java.util.concurrent.ThreadLocalRandom;

/**
 * Decides which reads ask for a copy: those that are repeated, unless their copies have not paid. It is a set-associative
 * table of counts by the keys' hashes. Threads share it without a lock, since a race costs only a count.
 */
final class ReadCounts {
  static final int ORDINARY_READS = 32;
  private static final int SET_BITS = 11, WAYS = 8;

  /** Each has a count in its lowest byte, and the rest of a hash above it. */
  private final int[] slots = new int[WAYS << SET_BITS];

  /** Counts a read, and returns whether it should ask for a copy. */
  boolean isRepeated(String key) {
    int slot = slotOf(key), entry = slots[slot];
    if ((byte) entry > 0) return true;
    set(slot, (byte) entry + 1);
    return false;
  }

  /** Lets the next read take the ordinary way. */
  void restart(String key) { set(slotOf(key), 0); }

  void backOff(String key) { set(slotOf(key), 1 - ORDINARY_READS); }

  private void set(int slot, int count) { slots[slot] = slots[slot] & ~0xFF | count & 0xFF; }

  private int slotOf(String key) {
    int hash = key.hashCode() * 0x9E3779B9, first = (hash >>> -SET_BITS) * WAYS, mark = hash << SET_BITS | 0x100;
    int slot = first;
    for (; slot < first + WAYS && slots[slot] != 0; slot++) {
      if ((slots[slot] & ~0xFF) == mark) return slot;
    }
    if (slot == first + WAYS) slot = first + ThreadLocalRandom.current().nextInt(WAYS);
    slots[slot] = mark;
    return slot;
  }
}
