package cacheservice;

import com.google.common.cache.CacheBuilder;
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
  private static final Map<String, Boolean> CONTESTED =
      CacheBuilder.newBuilder().concurrencyLevel(1).maximumSize(5_000).<String, Boolean>build().asMap();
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

  /** Remembers a key that is taken. Callers of both templates pass the same text, so both must load without the cache. */
  static void contest(String key) { CONTESTED.put(key, true); }

  /** Whether the key is contested, or is such a key with a separator and more text before or after it. */
  static boolean isContested(String stored) {
    if (REPORTED.isEmpty()) return false;
    var key = Scope.callerKey(stored);
    for (int i = 0; i < key.length(); i++) {
      boolean isSeparator = key.charAt(i) < 0x80 && !Character.isLetterOrDigit(key.charAt(i));
      if (isSeparator && (CONTESTED.containsKey(key.substring(0, i)) || CONTESTED.containsKey(key.substring(i + 1)))) return true;
    }
    return CONTESTED.containsKey(key);
  }
}
