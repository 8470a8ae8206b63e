package cacheservice;

import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.CacheServiceGrpc.*;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.driver.v1.LeaseOptions;
import cacheservice.v1.*;
import com.google.protobuf.ByteString;
import io.grpc.*;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.StatusProto;
import io.grpc.stub.ClientCalls;
import java.util.*;
import java.util.concurrent.*;
import org.junit.jupiter.api.*;

@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class ExchangeTest {
  final ManagedChannel channel = Grpc.newChannelBuilder(Fixtures.address(), InsecureChannelCredentials.create()).build();
  final ScheduledExecutorService timer = Executors.newSingleThreadScheduledExecutor();
  final Exchange exchange = new Exchange(channel, new Metadata(), timer);
  final CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(50, SECONDS).withExecutor(Runnable::run);
  final List<Boolean> sent = new CopyOnWriteArrayList<>();
  final String key = "test:" + UUID.randomUUID();
  final GetRequest read = GetRequest.newBuilder().setKey(key).build();
  final cacheservice.driver.v1.GetRequest leasedRead = leasedRead(key);

  @AfterEach void close() {
    channel.shutdownNow();
    timer.shutdownNow();
  }

  Exchange.Permission lasting(long nanos) { return new Exchange.Permission(System.nanoTime() + nanos, sent::add); }

  <Q, R> ClientCall<Q, R> onceOpen(MethodDescriptor<Q, R> method, Q request, long nanos) {
    for (; ; Thread.yield()) {
      var call = exchange.newCall(method, request, options, lasting(nanos));
      if (call != null) return call;
    }
  }

  /** Returns the response, or else the error's status. */
  <Q, R> Object call(boolean onStream, MethodDescriptor<Q, R> method, Q request) throws InterruptedException {
    try {
      return ClientCalls.futureUnaryCall(onStream ? onceOpen(method, request, 50 * SECOND) : channel.newCall(method, options), request).get();
    } catch (ExecutionException error) {
      return StatusProto.fromThrowable(error.getCause());
    }
  }

  static SetRequest.Builder write(String key, String value) { return SetRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8(value)); }

  static cacheservice.driver.v1.GetRequest leasedRead(String key) {
    return cacheservice.driver.v1.GetRequest.newBuilder().setKey(key).setLease(LeaseOptions.getDefaultInstance()).build();
  }

  /** Makes calls of all forms, and returns what the client uses of their results. */
  String run(boolean onStream, String key) throws InterruptedException {
    var results = new ArrayList<Object>();
    var hash = key + ":hash";
    CollectionServiceGrpc.newBlockingStub(channel).hashSet(HashSetRequest.newBuilder().setKey(hash).addFields(HashField.newBuilder().setName("a")).build());
    var get = GetRequest.newBuilder().setKey(key).build();
    var keys = List.of(key, key + ":other", key + ":missing", hash);
    var writes = List.of(
        write(key, "a").setTtlSeconds(3_600).setStaleSeconds(60), write(key, "b").setIfAbsent(true), write(key, "c").addTags("tag"),
        write(key, "").setAbsent(true).setTtlSeconds(7_200), write(key, "d").addTags(""), write(key, ""));
    for (var write : writes) {
      results.add(call(onStream, getSetMethod(), write.build()));
      results.add(call(onStream, ExchangeForm.GET_VALUE, get));
      results.add(call(onStream, ExchangeForm.GET_VALUE, get.toBuilder().setInLoader(true).build()));
      results.add(Math.round(((GetResponse) call(onStream, getGetMethod(), get)).getTtlSeconds() / 3_600));
    }
    long version = ((GetResponse) call(onStream, getGetMethod(), get)).getVersion();
    for (long each : List.of(version + 1, version)) results.add(call(onStream, getDeleteMethod(), DeleteRequest.newBuilder().setKey(key).setIfVersion(each).build()));
    var method = DriverServiceGrpc.getGetMethod();
    var miss = (cacheservice.driver.v1.GetResponse) call(onStream, method, leasedRead(key).toBuilder().setLeaseSeconds(600).build());
    var release = ReleaseLeaseRequest.newBuilder().setKey(key).setLeaseToken(miss.getLeaseToken()).build();
    results.addAll(List.of(miss, call(onStream, method, leasedRead(key)), call(onStream, method, leasedRead(hash))));
    for (int i = 0; i < 2; i++) results.add(call(onStream, getReleaseLeaseMethod(), release));
    call(onStream, getSetMethod(), write(key, "").build());
    results.add(call(onStream, ExchangeForm.GET_VALUE, get.toBuilder().setKey(hash).build()));
    for (int i = 0; i < 2; i++) results.add(call(onStream, getDeleteMethod(), DeleteRequest.newBuilder().setKey(key).build()));
    var batch = BatchSetRequest.newBuilder().addRequests(write(key, "e").setTtlSeconds(3_600)).addRequests(write(keys.get(1), "f".repeat(40_000)));
    results.add(call(onStream, getBatchSetMethod(), batch.build()));
    results.add(Math.round(newBlockingStub(channel).get(get).getTtlSeconds() / 3_600));
    results.add(call(onStream, ExchangeForm.GET_VALUE, get.toBuilder().setKey(keys.get(1)).build()));
    results.add(call(onStream, getGetMethod(), get.toBuilder().setKey(keys.get(1)).build()));
    results.add(call(onStream, DriverServiceGrpc.getGetMethod(), leasedRead(keys.get(1))));
    results.add(call(onStream, getBatchGetMethod(), BatchGetRequest.newBuilder().addAllKeys(keys).build()));
    results.add(call(onStream, getBatchDeleteMethod(), BatchDeleteRequest.newBuilder().addAllKeys(keys).build()));
    return results.toString().replace(key, "KEY").replaceAll("(WRONG_KIND).*", "$1") // Its details have a version and an age.
        .replaceAll("(?m)^ *(version|replicas|ttl_seconds|age_seconds|served_by|lease_token|ticket): .*\n", "");
  }

  @Test void callsOnTheStreamHaveTheResultsOfUnaryOnes() throws InterruptedException {
    assertEquals(run(false, key + ":unary"), run(true, key + ":other"));
  }

  @Test void aWriteReturnsItsVersion() throws InterruptedException {
    for (var write : List.of(write(key, "plain"), write(key, "tagged").addTags("tag"))) {
      var response = (SetResponse) call(true, getSetMethod(), write.build());
      assertEquals(newBlockingStub(channel).get(read).getVersion(), response.getVersion());
    }
  }

  @Test void aWriteThatArrivesLateIsKnownNotToBeExecuted() {
    var late = write(key, "late").build();
    var error = assertThrows(ExecutionException.class, ClientCalls.futureUnaryCall(onceOpen(getSetMethod(), late, -SECOND), late)::get);
    assertEquals(Status.Code.DEADLINE_EXCEEDED, Status.fromThrowable(error).getCode());
    assertEquals(List.of(true, false), sent);
    assertEquals(GetOutcome.GET_OUTCOME_MISS, newBlockingStub(channel).get(read).getOutcome());
  }

  @Test void aFullOrRetiredStreamTakesNoCall() throws Exception {
    var calls = new ArrayList<ClientCall<GetRequest, GetResponse>>();
    while (calls.size() < 64) calls.add(onceOpen(ExchangeForm.GET_VALUE, read, SECOND));
    assertNull(exchange.newCall(ExchangeForm.GET_VALUE, read, options, lasting(SECOND)));
    ClientCalls.futureUnaryCall(calls.get(0), read).get();
    assertNotNull(exchange.newCall(ExchangeForm.GET_VALUE, read, options, lasting(SECOND)));
    var inFlight = ClientCalls.futureUnaryCall(calls.get(1), read);
    exchange.retire();
    assertEquals(GetOutcome.GET_OUTCOME_MISS, inFlight.get().getOutcome());
    assertNull(exchange.newCall(ExchangeForm.GET_VALUE, read, options, lasting(SECOND)));
    assertThrows(ExecutionException.class, ClientCalls.futureUnaryCall(calls.get(2), read)::get);
    assertEquals(List.of(true, true, false), sent);
    assertTrue(channel.shutdown().awaitTermination(50, SECONDS));
  }

  @Test void theRouterUsesTheStream() throws Exception {
    try (var client = Fixtures.client()) {
      var permitted = options.withOption(Exchange.PERMISSION, lasting(50 * SECOND));
      while (sent.isEmpty()) ClientCalls.futureUnaryCall(client.stored.nodes.router.newCall(ExchangeForm.GET_VALUE, permitted), read).get();
      assertTrue(sent.get(0));
      sent.clear();
      while (sent.isEmpty()) ClientCalls.futureUnaryCall(client.stored.nodes.router.newCall(DriverServiceGrpc.getGetMethod(), permitted), leasedRead).get();
      assertTrue(sent.get(0));
    }
  }

  @Test void aWaitForALoadStaysOffTheStream() {
    var wait = leasedRead.toBuilder().setLease(LeaseOptions.newBuilder().setWaitMs(1)).build();
    assertNull(ExchangeForm.of(DriverServiceGrpc.getGetMethod(), wait));
  }

  @Test void aLeaseThatComesAfterItsCallHasEndedIsReleased() throws Exception {
    var method = DriverServiceGrpc.getGetMethod();
    var call = onceOpen(method, leasedRead, SECOND);
    synchronized (exchange) { // It holds the response back.
      assertTrue(ClientCalls.futureUnaryCall(call, leasedRead).cancel(true));
    }
    call(true, getGetMethod(), read);
    try (var client = Fixtures.client()) {
      assertTrue(client.claim(key, EntryOptions.of(ValueCodec.text())).mustLoad());
    }
  }

  @Test void anOldStreamGivesWaySoThatANewConnectionIsUsed() {
    onceOpen(ExchangeForm.GET_VALUE, read, SECOND);
    long now = System.nanoTime();
    assertFalse(exchange.isSpent(now - Exchange.MAX_AGE));
    assertTrue(exchange.isSpent(now + Exchange.MAX_AGE));
  }

  @Test void aHugeKeyStaysOffTheStreamWhichItWouldEnd() {
    var huge = "k".repeat(ExchangeForm.MAX_FLAT_BYTES);
    assertNull(ExchangeForm.of(ExchangeForm.GET_VALUE, GetRequest.newBuilder().setKey(huge).build()));
    assertNull(ExchangeForm.of(DriverServiceGrpc.getGetMethod(), leasedRead(huge)));
    assertNull(ExchangeForm.of(getDeleteMethod(), DeleteRequest.newBuilder().setKey(huge).build()));
    assertNull(ExchangeForm.of(getBatchGetMethod(), BatchGetRequest.newBuilder().addKeys(key).addKeys(huge).build()));
    assertNull(ExchangeForm.of(getBatchDeleteMethod(), BatchDeleteRequest.newBuilder().addKeys(key).addKeys(huge).build()));
  }

  @Test void theStreamKeepsAskingForResponses() throws Exception {
    var requests = new CopyOnWriteArrayList<Integer>();
    var counted = new Exchange(ClientInterceptors.intercept(channel, new ClientInterceptor() {
      @Override public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        return new ForwardingClientCall.SimpleForwardingClientCall<>(next.newCall(method, options)) {
          @Override public void request(int messages) {
            requests.add(messages);
            super.request(messages);
          }
        };
      }
    }), new Metadata(), timer);
    for (int answered = 0; answered < 2_500; Thread.yield()) {
      var call = counted.newCall(ExchangeForm.GET_VALUE, read, options, new Exchange.Permission(0, isSent -> {}));
      if (call != null && ClientCalls.futureUnaryCall(call, read).get() != null) answered++;
    }
    assertTrue(requests.size() > 1, "any single number runs out: " + requests);
  }

  @Test void closingEndsTheTimerThatChecksDeadlines() throws Exception {
    var before = Thread.getAllStackTraces().keySet();
    List<Thread> timers;
    try (var client = Fixtures.client()) {
      var permitted = options.withOption(Exchange.PERMISSION, lasting(50 * SECOND));
      var deletion = DeleteRequest.newBuilder().setKey(key).build();
      while (sent.isEmpty()) ClientCalls.futureUnaryCall(client.stored.nodes.router.newCall(getDeleteMethod(), permitted), deletion).get();
      timers = Thread.getAllStackTraces().keySet().stream().filter(each -> !before.contains(each) && each.getName().equals("cacheservice-router")).toList();
    }
    timers.get(0).join(10_000);
    assertFalse(timers.get(0).isAlive());
  }

  @Test void aCallerThatWaitsInAForkJoinPoolLeavesRoomForTheLoader() throws Exception {
    var pool = new ForkJoinPool(1);
    var entry = EntryOptions.of(ValueCodec.text());
    try (var client = Fixtures.client(); var claim = client.claim(key, entry)) {
      var isRunning = new CountDownLatch(1);
      var waiting = CompletableFuture.supplyAsync(() -> {
        isRunning.countDown();
        return client.getOrLoad(key, entry, () -> "second load");
      }, pool);
      isRunning.await();
      pool.execute(() -> claim.fill("row"));
      assertEquals("row", waiting.get(10, SECONDS));
    } finally {
      pool.shutdownNow();
    }
  }

  @Test void aThreadThatHasLeftPassesItsCallbacksOn() {
    var passedOn = new ArrayList<Runnable>();
    var thread = new CallerThread(passedOn::add);
    var done = new CompletableFuture<Thread>();
    Runnable queued = () -> {}, late = () -> {};
    timer.execute(() -> thread.execute(() -> done.complete(Thread.currentThread())));
    thread.runUntil(done, Assertions::fail);
    thread.execute(queued);
    thread.leave();
    thread.execute(late);
    assertSame(Thread.currentThread(), done.join());
    assertEquals(List.of(queued, late), passedOn);
  }
}
