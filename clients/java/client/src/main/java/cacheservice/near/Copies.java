package cacheservice.near;

import cacheservice.NearCache;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.LongAdder;
import java.util.function.Predicate;

/** The copies of one client. They are found without a lock, and changed under that of their {@link Room}. */
final class Copies {
  private static final Room PROCESS = new Room(32 << 20);

  /** The memory of one or more clients. It evicts by the CLOCK algorithm, so that a hit only sets a flag. */
  private static final class Room {
    final long maxBytes;
    final Set<Copy> order = new LinkedHashSet<>();
    long bytes;

    Room(long maxBytes) { this.maxBytes = maxBytes; }

    void makeRoom(long needed) {
      for (int chances = order.size(); bytes + needed > maxBytes; chances--) {
        var oldest = order.iterator().next();
        if (oldest.wasUsed && chances > 0) {
          oldest.wasUsed = false;
          order.remove(oldest);
          order.add(oldest);
        } else {
          oldest.owner().drop(oldest.key);
        }
      }
    }
  }

  final LongAdder hits = new LongAdder();
  private final Map<String, Copy> byKey = new ConcurrentHashMap<>();
  private final Room room;
  private long bytes;

  /** @param maxBytes 0 to share the 32 MiB of the process */
  Copies(long maxBytes) { room = maxBytes == 0 ? PROCESS : new Room(maxBytes); }

  /** Returns the key's copy even if it may not be served, or null. */
  Copy find(String key) { return byKey.get(key); }

  /** Replaces the key's copy. Returns false if the new one is too large. */
  boolean add(Copy copy) {
    synchronized (room) {
      drop(copy.key);
      if (copy.size > room.maxBytes) return false;
      room.makeRoom(copy.size);
      room.order.add(copy);
      resize(copy.size);
      byKey.put(copy.key, copy);
      return true;
    }
  }

  void keepDecoded(Copy copy, Copy.Decoded decoded, long size) {
    synchronized (room) {
      if (copy.isDropped || copy.decoded != null) return;
      boolean fits = size <= room.maxBytes - copy.size;
      copy.decoded = fits ? decoded : new Copy.Decoded(decoded.codec(), null);
      if (!fits) return;
      room.order.remove(copy);
      room.makeRoom(size);
      room.order.add(copy);
      copy.size += size;
      resize(size);
    }
  }

  /** Returns the copy that the key had, or null. */
  Copy drop(String key) {
    synchronized (room) {
      var copy = byKey.get(key);
      if (copy == null) return null;
      copy.isDropped = true;
      byKey.remove(key);
      room.order.remove(copy);
      resize(-copy.size);
      return copy;
    }
  }

  void dropIf(Predicate<Copy> test) {
    synchronized (room) {
      for (var copy : byKey.values()) if (test.test(copy)) drop(copy.key);
    }
  }

  NearCache.Stats stats() {
    synchronized (room) {
      return new NearCache.Stats(hits.sum(), byKey.size(), bytes);
    }
  }

  private void resize(long change) {
    bytes += change;
    room.bytes += change;
  }
}
