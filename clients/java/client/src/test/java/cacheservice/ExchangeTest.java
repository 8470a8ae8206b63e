package cacheservice;

import static cacheservice.Nodes.SECOND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.driver.v1.DeleteRequest;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.LeaseOptions;
import cacheservice.driver.v1.SetRequest;
import cacheservice.v1.IncrementRequest;
import cacheservice.v1.SetOutcome;
import cacheservice.v1.TouchRequest;
import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Batches on the stream. A test that holds its lock keeps calls in its queues. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class ExchangeTest {
  static final EntryOptions<String> TEXT = EntryOptions.of(ValueCodec.text());
  final CacheClient client = Fixtures.client();
  final Nodes nodes = client.stored.nodes;
  final String key = "test:" + UUID.randomUUID();

  @AfterEach
  void close() {
    client.close();
  }

  /** Returns the stream to the node, once the client has found it as a member. */
  Exchange exchange() {
    while (nodes.router.primaryOf(key) == null) {
      Thread.yield();
    }
    client.get(key, TEXT.codec());
    return nodes.routeTo(key, List.of()).exchange();
  }

  static List<Operation> operationsOn(String key) {
    var set = SetRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8("7"));
    var leased = Operation.leased(TEXT.leasedRead(key).build());
    var delete = Operation.of(DeleteRequest.newBuilder().setKey(key).build());
    return List.of(
        Operation.value(key, false),
        leased,
        leased,
        Operation.of(set.setTtlSeconds(3_600).build()),
        leased,
        Operation.value(key, false),
        Operation.of(set.setIfAbsent(true).build()),
        Operation.write(
            key,
            KeyOperation.newBuilder()
                .setIncrement(IncrementRequest.newBuilder().setKey(key).setDelta(-9))),
        Operation.write(
            key,
            KeyOperation.newBuilder()
                .setTouch(TouchRequest.newBuilder().setKey(key).setTtlSeconds(60))),
        delete,
        delete);
  }

  /** Leaves out what differs between keys, and what the client does not use. */
  static String described(CompletableFuture<KeyResult> call) {
    return call.join()
        .toString()
        .replaceAll("(?m)^ *(version|replicas|ticket): .*\n", "")
        .replaceAll("(lease_token): .*", "$1");
  }

  @Test
  void operationsHaveTheSameResultsAloneAndInBatches() {
    exchange();
    var alone = operationsOn(key).stream().map(each -> described(nodes.call(each))).toList();
    var first = operationsOn(key + ":first");
    var second = operationsOn(key + ":second");
    for (int i = 0; i < alone.size(); i++) {
      for (var call :
          KeyCall.beginAll(nodes, List.of(first.get(i), second.get(i)), nodes.timeout)) {
        assertEquals(alone.get(i), described(call));
      }
    }
  }

  @Test
  void refusedBatchFailsOnlyTheCallAtFault() {
    var set = SetRequest.newBuilder().setKey(key);
    var calls =
        KeyCall.beginAll(
            nodes,
            List.of(Operation.of(set.build()), Operation.of(set.setTtlSeconds(1e12).build())),
            nodes.timeout);
    assertThrows(InvalidArgument.class, () -> Blocking.join(calls.get(1)));
    assertEquals(SetOutcome.SET_OUTCOME_STORED, calls.get(0).join().getSet().getOutcome());
  }

  @Test
  void writeThatArrivesLateIsKnownNotToBeExecuted() {
    var call =
        new KeyCall(
            nodes, Operation.of(SetRequest.newBuilder().setKey(key).build()), -SECOND, Call.DIRECT);
    var exchange = exchange();
    synchronized (exchange) {
      call.begin();
    }
    assertThrows(CacheServiceException.class, () -> Blocking.join(call));
    assertEquals(Optional.empty(), client.lookup(key, TEXT.codec()));
  }

  @Test
  void retiredStreamAnswersItsCallsAndGivesWay() {
    var exchange = exchange();
    assertTrue(exchange.isSpent(System.nanoTime() + Exchange.MAX_AGE + 1));
    List<CompletableFuture<Long>> writes;
    synchronized (exchange) {
      writes = IntStream.range(0, 100).mapToObj(i -> client.setAsync(key + i, "a", TEXT)).toList();
      exchange.retire();
    }
    writes.forEach(write -> assertNotEquals(0, write.join()));
    assertNotEquals(exchange, exchange());
    assertEquals(100, client.invalidatePrefix(key));
  }

  @Test
  void leaseThatComesAfterItsCallHasEndedIsReleased() {
    // It is not short, and so would last for an hour.
    var read =
        GetRequest.newBuilder().setKey(key).setLease(LeaseOptions.getDefaultInstance()).build();
    synchronized (exchange()) {
      nodes.call(Operation.leased(read)).cancel(true);
    }
    client.get(key, TEXT.codec());
    assertTrue(client.claim(key, TEXT).mustLoad());
  }

  @Test
  void theStreamKeepsAskingForResponses() {
    for (int count = 1; count <= 2_500; count++) {
      assertEquals(count, client.incr(key, 1));
    }
  }

  @Test
  void manyVirtualThreadsGetTheirOwnResults() throws Exception {
    try (var threads = Executors.newVirtualThreadPerTaskExecutor()) {
      var calls =
          IntStream.range(0, 2_000)
              .<Callable<Long>>mapToObj(i -> () -> client.incr(key + i, i))
              .toList();
      var results = threads.invokeAll(calls).stream().map(Future::resultNow).toList();
      assertEquals(IntStream.range(0, 2_000).asLongStream().boxed().toList(), results);
    }
  }

  @Test
  void callerThatWaitsInForkJoinPoolLeavesRoomForTheLoader() throws Exception {
    var pool = new ForkJoinPool(1);
    try (var claim = client.claim(key, TEXT)) {
      var isRunning = new CountDownLatch(1);
      var waiting =
          CompletableFuture.supplyAsync(
              () -> {
                isRunning.countDown();
                return client.getOrLoad(key, TEXT, () -> "second load");
              },
              pool);
      isRunning.await();
      pool.execute(() -> claim.fill("row"));
      assertEquals("row", waiting.get());
    } finally {
      pool.shutdownNow();
    }
  }

  @Test
  void threadThatHasLeftPassesItsCallbacksOn() {
    var passedOn = new ArrayList<Runnable>();
    var thread = new CallerThread(passedOn::add);
    var done = new CompletableFuture<Thread>();
    nodes.executor.execute(() -> thread.execute(() -> done.complete(Thread.currentThread())));
    thread.runUntil(done, org.junit.jupiter.api.Assertions::fail);
    Runnable queued = () -> {};
    thread.execute(queued);
    thread.leave();
    Runnable late = () -> {};
    thread.execute(late);
    assertSame(Thread.currentThread(), done.join());
    assertEquals(List.of(queued, late), passedOn);
  }
}
