package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.CacheServiceException.*;
import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.GetOrLeaseRequest;
import cacheservice.v1.SetRequest;
import com.google.protobuf.ByteString;
import io.grpc.Context;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import java.io.IOException;
import java.sql.SQLException;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.junit.jupiter.api.*;

/** Java's own hazards. The shared scenarios are in clients/conformance. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class CacheClientTest {
  static final EntryOptions<String> TEXT = EntryOptions.of(ValueCodec.text());
  final CacheClient client = Fixtures.client();
  final String key = "test:" + UUID.randomUUID();

  @AfterEach void close() { client.close(); }

  void assertLeaseHasEnded() { assertEquals("next", client.getOrLoad(key, TEXT, () -> "next")); }

  /** docs/guides/java.md quotes this. */
  @Test void theGuide() {
    var addresses = Fixtures.address();
    var database = new ConcurrentHashMap<>(Map.of(42, "Teapot"));
    int id = 42;

    var cache = CacheClient.builder(addresses).build();
    var productKey = KeyTemplate.of("product:{id}");
    var options = EntryOptions.of(ValueCodec.text()).ttl(Duration.ofMinutes(5));

    String name = cache.getOrLoad(productKey.key(id), options, () -> database.get(id));
    assertEquals("Teapot", name);

    database.put(id, "Kettle");
    cache.delete(productKey.key(id));

    CompletableFuture<String> later =
        cache.getOrLoadAsync(productKey.key(id), options, () -> CompletableFuture.supplyAsync(() -> database.get(id)));
    assertEquals("Kettle", later.join());
    assertEquals("Kettle", client.get("product:42", ValueCodec.text()));
    cache.close();
  }

  @Test void aReservationStoresOnlyIfItsKeyIsUnchanged() {
    List<Runnable> changes = List.of(
        () -> client.delete(key), () -> client.invalidatePrefix(key), () -> client.set(key, "other", TEXT), this::assertLeaseHasEnded);
    List<Supplier<Reservation>> ways = List.of(() -> client.reserveAsync(key).join(), () -> client.claim(key, TEXT).reserve("late").join());
    for (var way : ways) {
      for (var change : changes) {
        client.delete(key);
        var reservation = way.get();
        change.run();
        assertFalse(reservation.store("late", TEXT).join());
        assertNotEquals("late", client.get(key, ValueCodec.text()));
      }
      client.delete(key);
      var reservation = way.get();
      assertEquals(Optional.empty(), client.lookup(key, ValueCodec.bytes()));
      assertEquals("v" + reservation.version(), client.getOrLoad(key, TEXT.ifReserved(version -> "v" + version), () -> "loaded"));
      assertTrue(reservation.store("late", TEXT).join());
      assertEquals("late", client.get(key, ValueCodec.text()));
    }
  }

  @Test void aValueThatLooksLikeAPlaceholderIsKept() {
    client.set(key, Reservation.PLACEHOLDER.toByteArray(), EntryOptions.of(ValueCodec.bytes()));
    assertArrayEquals(Reservation.PLACEHOLDER.toByteArray(), client.get(key, ValueCodec.bytes()));
  }

  @Test void anInterruptedLoaderEndsItsLeaseAndStoresNothing() {
    client.getOrLoad(key, TEXT, () -> {
      Thread.currentThread().interrupt();
      return "partial";
    });
    assertTrue(Thread.interrupted());
    assertLeaseHasEnded();
  }

  @Test void aLoaderWhoseContextIsCancelledEndsItsLeaseAndStoresNothing() {
    var context = Context.current().withCancellation();
    context.run(() -> client.getOrLoad(key, TEXT, () -> "partial " + context.cancel(null)));
    assertLeaseHasEnded();
  }

  @Test void whateverALoaderThrowsEndsItsLease() {
    var checked = new IOException();
    assertSame(checked, assertThrows(IOException.class, () -> client.getOrLoad(key, TEXT, () -> { throw checked; })));
    assertThrows(StackOverflowError.class, () -> client.getOrLoad(key, TEXT, () -> { throw new StackOverflowError(); }));
    assertSame(checked, assertThrows(CompletionException.class, client.getOrLoadAsync(key, TEXT, () -> { throw checked; })::join).getCause());
    assertThrows(CompletionException.class, client.getOrLoadAsync(key, TEXT, () -> null)::join);
    assertEquals("refused", client.getOrLoad(key, TEXT.unless("refused"::equals), () -> "refused"));
    assertLeaseHasEnded();
  }

  @Test void aLeaseThatArrivesAfterItsCallerHasLeftIsReleased() {
    var holder = client.claim(key, TEXT);
    assertTrue(client.getOrLoadAsync(key, TEXT, () -> completedFuture("unwanted")).cancel(true));
    Thread.currentThread().interrupt();
    assertThrows(Cancelled.class, () -> client.claim(key, TEXT));
    assertTrue(Thread.interrupted());
    client.get(key, TEXT.codec());
    holder.abandon().join();
    assertLeaseHasEnded();
  }

  @Test void aCallerThatIsNearlyOutOfTimeDoesNotLoadBesideTheHolder() {
    client.claim(key, TEXT);
    var timer = Executors.newSingleThreadScheduledExecutor();
    for (int micros = 100; micros < 5_000; micros += 100) {
      Context.current().withDeadlineAfter(micros, TimeUnit.MICROSECONDS, timer).run(() -> {
        var error = assertThrows(CacheServiceException.class, () -> client.getOrLoad(key, TEXT, () -> "a second load"));
        // A busy node sheds a call that it cannot answer in time.
        assertTrue(error instanceof DeadlineExceeded || error instanceof Overloaded, error::toString);
      });
    }
    timer.shutdownNow();
  }

  @Test void anInterruptedThreadStillInvalidates() {
    client.set(key, "old", TEXT);
    Thread.currentThread().interrupt();
    assertTrue(client.delete(key));
    assertTrue(Thread.interrupted());
  }

  @Test void aLoadIsNestedThroughFutures() {
    var outer = client.getOrLoadAsync(key, TEXT, () -> client.getOrLoadAsync(key + ":a", TEXT, () -> completedFuture("a"))
        .thenCompose(a -> client.getOrLoadAsync(key, TEXT, () -> completedFuture("own"))));
    assertInstanceOf(RecursiveLoad.class, assertThrows(CompletionException.class, outer::join).getCause());
  }

  @Test void aContextThatOutlivesItsLoadIsNotNested() throws Exception {
    var claim = client.claim(key, TEXT);
    claim.fill("first").join();
    assertEquals("first", claim.context().call(() -> client.getOrLoad(key, TEXT, () -> "second")));
  }

  @Test void closingReleasesLeasesAndEndsAllCallsAndThreads() throws Exception {
    client.claim(key + ":held", TEXT);
    var before = threads();
    var other = Fixtures.client();
    other.claim(key, TEXT);
    var waiting = other.claimAsync(key + ":held", TEXT);
    other.close();
    assertThrows(CompletionException.class, waiting::join);
    assertLeaseHasEnded();
    client.close();
    before.addAll(threads());
    for (var thread : before) thread.join();
    assertFalse(before.isEmpty());
    assertThrows(Unavailable.class, () -> other.getOrLoad(key, TEXT, () -> "closed"));
  }

  static Set<Thread> threads() {
    return Thread.getAllStackTraces().keySet().stream().filter(each -> each.getName().startsWith("cacheservice")).collect(Collectors.toSet());
  }

  @Test void inAnOutageCallersShareALoadWithinTheLimit() {
    try (var lonely = CacheClient.builder("127.0.0.1:1").maxLoadsInOutage(1).build()) {
      var holder = lonely.claim(key, TEXT);
      while (lonely.isAvailable()) Thread.onSpinWait();
      var waiting = IntStream.range(0, 40).mapToObj(i -> lonely.getOrLoadAsync(key, TEXT, () -> completedFuture("own"))).toList();
      var queued = lonely.claimAsync("other:1", TEXT);
      var refusal = assertThrows(OriginBusy.class, () -> lonely.claim("other:2", TEXT.maxWait(Duration.ofMillis(500))));
      assertEquals(Duration.ofSeconds(1), refusal.retryAfter());
      holder.context().run(() -> assertEquals("nested", lonely.getOrLoad("other:3", TEXT, () -> "nested")));
      assertFalse(queued.isDone());
      holder.fill("shared");
      waiting.forEach(each -> assertEquals("shared", each.join()));
      assertTrue(queued.join().mustLoad());
    }
  }

  @Test void inAnOutageCallersTakeTheValueOfAnOverdueLoad() {
    try (var lonely = CacheClient.builder("127.0.0.1:1").build()) {
      var holder = lonely.claim(key, TEXT.lease(Duration.ofSeconds(2)));
      while (lonely.isAvailable()) Thread.onSpinWait();
      var waiting = List.of(lonely.claimAsync(key, TEXT.lease(Duration.ofHours(1))), lonely.claimAsync(key, TEXT.lease(Duration.ofHours(1))));
      var next = CompletableFuture.anyOf(waiting.get(0), waiting.get(1)).join();
      holder.fill("late");
      assertEquals(List.of("late"), waiting.stream().map(CompletableFuture::join).filter(each -> each != next).map(Claim::value).toList());
    }
  }

  /** Without the router, whose probe fails on a busy machine. It would then send all waiting calls again at once. */
  @Test void moreWaitingCallersThanFitOnAConnectionBlockNoOtherCall() throws Exception {
    var channel = PrimaryRouter.connect(target -> Grpc.newChannelBuilder(target, InsecureChannelCredentials.create()), Fixtures.address());
    try {
      var stub = CacheServiceGrpc.newFutureStub(channel).withDeadlineAfter(10, TimeUnit.MINUTES);
      var read = GetOrLeaseRequest.newBuilder().setKey(key).build();
      var token = stub.getOrLease(read).get().getLeaseToken();
      var waiting = IntStream.range(0, 2_100).mapToObj(i -> stub.getOrLease(read)).toList();
      assertFalse(stub.getOrLease(read.toBuilder().setKey(key + ":other").build()).get().getLeaseToken().isEmpty());
      stub.set(SetRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8("shared")).setLeaseToken(token).build()).get();
      for (var each : waiting) assertEquals("shared", each.get().getValue().toStringUtf8());
    } finally {
      channel.shutdownNow();
    }
  }

  @Test void loadersThatBlockTheClientsThreadsStallNoCall() {
    var all = new Phaser(100);
    var loads = IntStream.range(0, 100).mapToObj(i -> client.getOrLoadAsync(key + i, TEXT, () -> {
      all.arriveAndAwaitAdvance();
      return completedFuture(client.getOrLoad(key + i + ":inner", TEXT, () -> "inner"));
    })).toList();
    loads.forEach(each -> assertEquals("inner", each.join()));
  }

  @Test void noOldValueReplacesADenial() {
    var options = TEXT.ttl(Duration.ofMillis(1)).staleIfError(Duration.ofHours(1));
    for (var error : List.of(new SQLException("permission denied", "42501"), new SQLException("no rows", "P0002"), new SecurityException())) {
      client.set(key, "old", options);
      while (client.lookup(key, TEXT.codec()).filter(each -> !each.isStale()).isPresent()) Thread.onSpinWait();
      assertSame(error, assertThrows(Exception.class, () -> client.getOrLoad(key, options, () -> { throw error; })));
    }
  }

  @Test void aTokenThatGrpcWouldLogIsTrimmedOrRefused() {
    var builder = CacheClient.builder("127.0.0.1:1").tls(io.grpc.TlsChannelCredentials.create());
    builder.token("secret\n").build().close();
    assertFalse(assertThrows(InvalidArgument.class, builder.token("secret\nmore")::build).getMessage().contains("secret"));
  }

  @Test void aDatabaseThatIsSlowerThanItsCallersFillsTheCache() {
    var timer = Executors.newSingleThreadScheduledExecutor();
    for (var value : List.of("perhaps incomplete", "complete")) {
      var caller = Context.current().withDeadlineAfter(9, TimeUnit.SECONDS, timer);
      caller.run(() -> client.getOrLoad(key, TEXT, () -> {
        caller.cancel(null);
        assertEquals(!value.equals("complete"), Context.current().isCancelled());
        return value;
      }));
    }
    var caller = Context.current().withDeadlineAfter(9, TimeUnit.SECONDS, timer);
    caller.run(() -> client.claim(key + ":own", TEXT).fill("loaded in the caller's context " + caller.cancel(null)));
    timer.shutdownNow();
    assertEquals("next", client.getOrLoad(key + ":own", TEXT, () -> "next"));
    assertEquals("complete", client.getOrLoad(key, TEXT, () -> "a third load"));
  }

  @Test void inAnOutageALoadFromBeforeADeletionIsNotShared() {
    try (var lonely = CacheClient.builder("127.0.0.1:1").build()) {
      lonely.claim(key, TEXT.lease(Duration.ofHours(1)));
      assertThrows(Unavailable.class, () -> lonely.delete(key));
      assertTrue(lonely.claim(key, TEXT).mustLoad());
    }
  }
}
