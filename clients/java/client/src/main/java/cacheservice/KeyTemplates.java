package cacheservice;

import com.google.common.collect.MapMaker;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CopyOnWriteArraySet;

/** The key templates of the process, and which of them has a key that several can spell. */
final class KeyTemplates {
  /** Bounds the remembered templates, in case a program builds them from its data. */
  private static final int MAX_BYTES = 4 << 20, OVERHEAD_BYTES = 512;
  /** By the text that they begin with. */
  private static final Map<String, List<TemplatePattern>> BY_START = new ConcurrentHashMap<>();
  private static final Set<Integer> START_SIZES = new CopyOnWriteArraySet<>();
  private static final Set<TemplatePattern> REPORTED = ConcurrentHashMap.newKeySet();
  /** It compares its keys by identity, and forgets those that are no longer in use. */
  private static final Map<String, Boolean> FLAGGED = new MapMaker().weakKeys().makeMap();
  private static volatile int bytes;

  private KeyTemplates() {}

  static void register(TemplatePattern pattern) {
    if (bytes >= MAX_BYTES || isKnown(pattern)) return;
    synchronized (KeyTemplates.class) {
      if (bytes >= MAX_BYTES || isKnown(pattern)) return;
      var start = pattern.literals.get(0);
      BY_START.computeIfAbsent(start, unused -> new CopyOnWriteArrayList<>()).add(pattern);
      START_SIZES.add(start.length());
      bytes += pattern.size + OVERHEAD_BYTES;
      if (bytes >= MAX_BYTES) Log.LOGGER.warning("there are too many key templates to keep the keys of those after " + pattern.text + " apart");
    }
  }

  private static boolean isKnown(TemplatePattern pattern) {
    return BY_START.getOrDefault(pattern.literals.get(0), List.of()).stream().anyMatch(pattern::isLike);
  }

  /** Whether a key that the template has spelled, and that is not yet shortened, belongs to another. */
  static boolean isTaken(String key, TemplatePattern pattern) {
    for (int size : START_SIZES) {
      if (size > key.length()) continue;
      for (var other : BY_START.getOrDefault(key.substring(0, size), List.of())) {
        if (!pattern.yieldsTo(other, key)) continue;
        if (REPORTED.add(other)) Log.LOGGER.warning("loads of " + pattern.text + " whose values spell a key of " + other.text + " run without the cache");
        return true;
      }
    }
    return false;
  }

  /**
   * The text of a key that is taken must stay as it is, so that it still deletes the entry, and is also that of the other
   * template's callers, who keep the cache. Only its identity can therefore tell it apart.
   */
  static String flag(String key) {
    var copy = new String(key);
    FLAGGED.put(copy, true);
    return copy;
  }

  static boolean isFlagged(String key) { return !REPORTED.isEmpty() && FLAGGED.containsKey(key); }
}
