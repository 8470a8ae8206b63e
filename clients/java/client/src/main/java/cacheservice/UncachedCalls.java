package cacheservice;

import cacheservice.Uncached.Count;
import java.util.ArrayList;
import java.util.EnumMap;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.BiConsumer;
import java.util.function.Consumer;

/** Counts and logs calls, by "Uncached calls" in clients/conformance/PROTOCOL.md. */
final class UncachedCalls {
  static final int WARN_AFTER = 20;
  static final int MAX_NAMESPACES = 1_000;
  private static final String OTHERS = "*";

  /** No node accepts a longer key, and the tables keep what they are given. */
  private static final int MAX_KEY_CHARS = 3_072;

  private static final class Namespace {
    final Map<Uncached, Count> counts = new EnumMap<>(Uncached.class);
    final Set<Uncached> silent = EnumSet.of(Uncached.DECLINED);
  }

  private final BiConsumer<String, Uncached> report;
  private final Map<String, Namespace> namespaces = new HashMap<>();
  private final List<Consumer<Count>> observers = new ArrayList<>();

  /** The calls since each namespace last stored a value. */
  private final Map<String, Map<Uncached, Integer>> streaks = new HashMap<>();

  /** Saves writes the lock. */
  private volatile boolean hasStreaks;

  UncachedCalls(BiConsumer<String, Uncached> report) {
    this.report = report;
  }

  void add(String key, Uncached reason) {
    var bounded = key.substring(0, Math.min(key.length(), MAX_KEY_CHARS));
    count(StoredClient.namespaceOf(bounded), reason);
    report.accept(bounded, reason);
  }

  /** Notes that the cache works for the key's namespace. */
  void stored(String key) {
    if (!hasStreaks) {
      return;
    }
    synchronized (this) {
      streaks.remove(followed(StoredClient.namespaceOf(key)));
      hasStreaks = !streaks.isEmpty();
    }
  }

  /** Calls the observer once for each present and future count. */
  synchronized void observe(Consumer<Count> observer) {
    observers.add(observer);
    counts().forEach(observer);
  }

  synchronized List<Count> counts() {
    return namespaces.values().stream().flatMap(each -> each.counts.values().stream()).toList();
  }

  private synchronized void count(String ownName, Uncached reason) {
    var name = followed(ownName);
    var namespace = namespaces.computeIfAbsent(name, _ -> new Namespace());
    if (!namespace.counts.containsKey(reason)) {
      var count = new Count(name, reason);
      namespace.counts.put(reason, count);
      observers.forEach(observer -> observer.accept(count));
    }
    namespace.counts.get(reason).calls.increment();
    if (namespace.silent.contains(reason)) {
      return;
    }
    hasStreaks = true;
    var streak = streaks.computeIfAbsent(name, _ -> new EnumMap<>(Uncached.class));
    if (streak.merge(reason, 1, Integer::sum) == WARN_AFTER) {
      namespace.silent.add(reason);
      Log.LOGGER.warning(
          "calls in the namespace %s keep running without the cache (%s): %s"
              .formatted(Log.quoted(name), reason.label(), reason.remedy));
    }
  }

  private String followed(String name) {
    return namespaces.size() < MAX_NAMESPACES || namespaces.containsKey(name) ? name : OTHERS;
  }
}
