package cacheservice;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cacheservice.CacheServiceException.Cancelled;
import cacheservice.CacheServiceException.LockLost;
import cacheservice.CacheServiceException.RecursiveLoad;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.testing.LocalNode;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/**
 * What is particular to Java in collections, locks and topics. clients/conformance has the rest.
 */
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class CollectionsTest {
  static final ScopedValue<String> TENANT = ScopedValue.newInstance();
  static final ValueCodec<String> TEXT = ValueCodec.text();
  static final Duration HOUR = Duration.ofHours(1);
  final CacheClient cache = Fixtures.client();
  final String key = "test:" + UUID.randomUUID();

  @AfterEach
  void close() {
    cache.close();
  }

  /** It is quoted in docs/guides/java.md. */
  @Test
  void theGuide() {
    System.setProperty(
        "cacheservice.command", Path.of(Fixtures.PYTHON).resolveSibling("cacheservice").toString());
    try (var node = LocalNode.start();
        var cache = node.client()) {
      var board = cache.sortedSet("board:daily").ttl(Duration.ofDays(1));
      board.incr("ada", 5);
      var top = board.highestFirst().range(0, 10);
      assertEquals(List.of(new SortedSet.Scored("ada", 5)), top);
    }
    var error = assertThrows(IllegalStateException.class, () -> LocalNode.start("--no-such-flag"));
    assertTrue(error.getMessage().contains("no-such-flag"), error::getMessage);
  }

  @Test
  void interruptedPopLeavesItsElement() {
    var interrupting =
        ValueCodec.of(
            TEXT::encode,
            bytes -> {
              Thread.currentThread().interrupt();
              return TEXT.decode(bytes);
            });
    cache.list(key, TEXT).pushAll(List.of("a", "b", "c"));
    assertThrows(Cancelled.class, () -> cache.list(key, interrupting).pop(2, HOUR));
    assertTrue(Thread.interrupted());
    assertEquals(List.of("a", "b", "c"), cache.list(key, TEXT).range());
  }

  @Test
  void emptyFieldIsNoMissingOne() {
    var hash = cache.hash(key, TEXT);
    assertEquals(1, hash.set("empty", "").added());
    assertEquals(Arrays.asList("", null), Arrays.asList(hash.get("empty"), hash.get("other")));
  }

  @Test
  void popHandsOverWhatItCannotDecode() {
    cache.list(key, ValueCodec.bytes()).push(new byte[] {-1});
    var error = assertThrows(UndecodableValue.class, cache.list(key, TEXT)::pop);
    assertArrayEquals(new byte[] {-1}, error.elements().getFirst());
  }

  @Test
  void closingTheClientEndsAllWaits() throws Exception {
    final var lock = cache.lock(key + ":lock", HOUR);
    var subscription = cache.subscribe(key, TEXT);
    try (var threads = Executors.newVirtualThreadPerTaskExecutor()) {
      var failing =
          List.of(
              threads.submit(() -> cache.lock(key + ":lock", HOUR)),
              threads.submit(() -> cache.list(key, TEXT).pop(1, HOUR)));
      final var iteration = threads.submit(() -> subscription.iterator().hasNext());
      cache.get(key, TEXT);
      cache.close();
      for (var wait : failing) {
        assertInstanceOf(
            Unavailable.class, assertThrows(ExecutionException.class, wait::get).getCause());
      }
      assertFalse(iteration.get());
    }
    assertFalse(lock.isHeld());
  }

  @Test
  void noPopBeginsWhileTheClientCloses() {
    var decoding = new CompletableFuture<Void>();
    var mayReturn = new CompletableFuture<Void>();
    var slow =
        ValueCodec.of(
            TEXT::encode,
            bytes -> {
              decoding.complete(null);
              mayReturn.join();
              return TEXT.decode(bytes);
            });
    var list = cache.list(key, TEXT);
    list.pushAll(List.of("a", "b"));
    final var first =
        CompletableFuture.supplyAsync(cache.list(key, slow)::pop, Thread::startVirtualThread);
    decoding.join();
    var closer = Thread.ofPlatform().start(cache::close);
    while (closer.getState() != Thread.State.WAITING) {
      Thread.yield();
    }
    assertThrows(Unavailable.class, list::pop);
    mayReturn.complete(null);
    assertEquals(Optional.of("b"), first.join());
    try (var other = Fixtures.client()) {
      assertEquals(List.of("a"), other.list(key, TEXT).range());
    }
  }

  @Test
  void lockIsRenewedWhileAllVirtualThreadsAreBusy() {
    cache.get(key, TEXT);
    var mayEnd = new CompletableFuture<Void>();
    try (var lock = cache.lock(key, Duration.ofSeconds(6))) {
      for (int i = 0; i < Runtime.getRuntime().availableProcessors(); i++) {
        Thread.startVirtualThread(() -> {
          while (!mayEnd.isDone()) {
            Thread.onSpinWait();
          }
        });
      }
      while (cache.getEntry(key, TEXT).orElseThrow().version() == lock.token()) {
        Thread.yield();
      }
    } finally {
      mayEnd.complete(null);
    }
  }

  @Test
  void lostLockTellsItsHolder() {
    var isLost = new CompletableFuture<Void>();
    final var lock = cache.lock(key, Duration.ofSeconds(3)).onLost(() -> isLost.complete(null));
    assertEquals(Optional.empty(), cache.tryLock(key, HOUR, Duration.ofMillis(20)));
    cache.delete(key);
    isLost.join();
    assertThrows(LockLost.class, lock::close);
    try (var next = cache.lock(key, HOUR)) {
      assertTrue(next.token() > lock.token());
      assertTrue(next.release());
    }
  }

  @Test
  void versionOfEntryGuardsWrite() {
    var options = EntryOptions.of(TEXT);
    long version = cache.set(key, "a", options);
    assertEquals(Optional.of(new Versioned<>("a", version, false)), cache.getEntry(key, TEXT));
    assertTrue(cache.set(key, "b", options, Condition.ifVersion(version)).isPresent());
    assertFalse(cache.delete(key, version));
  }

  @Test
  void scopedValueFollowsItsLoadIntoTheBackground() {
    var view = cache.withTenants(Tenants.of(TENANT));
    var options = EntryOptions.of(TEXT).inBackground();
    var members = view.unsortedSet(key + ":set");
    ScopedValue.where(TENANT, "acme")
        .run(() -> {
          assertEquals("acme", view.getOrLoad(key, options, TENANT::get));
          members.add("ada");
        });
    assertEquals("acme", cache.forTenant("acme").get(key, TEXT));
    assertEquals(Set.of("ada"), cache.forTenant("acme").unsortedSet(key + ":set").members());
    assertEquals(0, members.size());
    var checked = new IOException();
    assertSame(
        checked,
        assertThrows(
            IOException.class,
            () ->
                view.getOrLoad(
                    key,
                    options,
                    () -> {
                      throw checked;
                    })));
  }

  @Test
  void oneQueryIsNestedForAllItsKeys() {
    var options = EntryOptions.of(TEXT);
    var keys = List.of(key + "a", key + "b");
    assertThrows(
        RecursiveLoad.class,
        () ->
            cache.getOrLoadMany(
                keys,
                options,
                _ -> Map.of(key, cache.getOrLoad(key + "b", options, () -> "inner"))));
    var before = ReadTime.now();
    cache.deleteAll(keys);
    cache.getOrLoadMany(
        keys,
        options,
        _ -> {
          Claim.current().orElseThrow().readSince(before);
          return Map.of(key + "a", "old", key + "b", "old");
        });
    assertEquals(Map.of(), cache.getAll(keys, TEXT));
  }

  @Test
  void staleKeysAreRefreshedWithOneQueryInTheBackground() {
    var options = EntryOptions.of(TEXT).stale(HOUR).inBackground();
    var old = Map.of(key + "a", "old", key + "b", "old");
    cache.setAll(old, options.ttl(Duration.ofMillis(1)));
    while (!old.keySet().stream()
        .allMatch(each -> cache.lookup(each, TEXT).orElseThrow().isStale())) {
      Thread.onSpinWait();
    }
    var rows = new CompletableFuture<Map<String, String>>();
    assertEquals(old, cache.getOrLoadMany(old.keySet(), options.ttl(HOUR), _ -> rows.join()));
    rows.complete(Map.of(key + "a", "new", key + "b", "new"));
    while (!cache.getAll(old.keySet(), TEXT).equals(rows.join())) {
      Thread.onSpinWait();
    }
  }
}
