package cacheservice.near;

import static cacheservice.near.Clocks.MS;
import static org.junit.jupiter.api.Assertions.*;

import cacheservice.NearCache;
import cacheservice.driver.v1.*;
import cacheservice.v1.GetOutcome;
import cacheservice.v1.KeySet;
import com.google.protobuf.ByteString;
import io.grpc.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** The orders of events and the clocks that a real node cannot be made to show. The test speaks for the node. */
class HolderTest {
  static final String KEY = "exact:1";
  static final long PATIENCE = 50 * MS;

  final Deque<HoldRequest> sent = new ArrayDeque<>();
  final Deque<Runnable> timers = new ArrayDeque<>();
  ClientCall.Listener<HoldResponse> node;
  long nanos, wallMs;
  int streams;
  boolean isRetired;
  Runnable onClockRead = () -> {};
  Holder holder = holder(NearCache.of("asked:").maxBytes(10_000));

  class Script extends ManagedChannel implements Holder.Node {
    @SuppressWarnings("unchecked")
    @Override public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
      streams++;
      return new ClientCall<>() {
        @Override public void start(Listener<R> listener, Metadata headers) { node = (Listener<HoldResponse>) listener; }
        @Override public void sendMessage(Q message) { sent.add((HoldRequest) message); }
        @Override public void request(int messages) {}
        @Override public void cancel(String message, Throwable cause) {}
        @Override public void halfClose() {}
      };
    }

    @Override public ManagedChannel channel() { return this; }
    @Override public Metadata headers() { return new Metadata(); }
    @Override public String authority() { return "node"; }
    @Override public ManagedChannel shutdown() { return this; }
    @Override public ManagedChannel shutdownNow() { return this; }
    @Override public boolean isShutdown() { return isRetired; }
    @Override public boolean isTerminated() { return false; }
    @Override public boolean awaitTermination(long timeout, TimeUnit unit) { return false; }
  }

  Holder holder(NearCache option) {
    var script = new Script();
    var timer = new ScheduledThreadPoolExecutor(0) {
      @Override public ScheduledFuture<?> schedule(Runnable task, long delay, TimeUnit unit) {
        timers.add(task);
        return null;
      }
    };
    var made = new Holder(option, key -> script, Runnable::run, timer, new Clocks() {
      @Override long wallMs() { return wallMs; }

      @Override long nanos() {
        var event = onClockRead;
        onClockRead = () -> {};
        event.run();
        return nanos;
      }
    });
    made.follow(KeySet.newBuilder().addExceptions("exact").build());
    return made;
  }

  CompletableFuture<Void> ask(String key) { return holder.ask(List.of(key), false, PATIENCE); }

  /** Returns the number of reads that it took to send a request. */
  int askUntilSent(String key) { return IntStream.rangeClosed(1, 100).filter(reads -> ask(key) != null).findFirst().orElseThrow(); }

  /** The response to the last request. */
  HoldResponse.Builder grant(int valueBytes, long keepMs) {
    var request = sent.stream().filter(each -> each.getRequestId() > 0).reduce((first, second) -> second).orElseThrow();
    var response = HoldResponse.newBuilder().setRequestId(request.getRequestId()).setLeaseMs(1_000).setExactLeaseMs(100);
    for (var read : request.getReadsList()) {
      response.addCopiesBuilder().setExact(read.getGet().getKey().startsWith("exact:")).setKeepMs(keepMs).getResultBuilder().getGetBuilder()
          .setOutcome(GetOutcome.GET_OUTCOME_HIT).setValue(ByteString.copyFrom(new byte[valueBytes]));
    }
    return response;
  }

  void respond() { node.onMessage(grant(1, 0).build()); }

  Copy fetch(String key, int valueBytes) {
    askUntilSent(key);
    node.onMessage(grant(valueBytes, 0).build());
    return holder.find(key);
  }

  static Recall.Builder recall(String key) { return Recall.newBuilder().setNumber(1).addKeys(key); }

  @Test void aLeaseCountsFromItsRequestAndEndsByEitherClock() {
    askUntilSent(KEY);
    nanos = 40 * MS;
    respond();
    wallMs = 98;
    assertNull(holder.find(KEY));
    wallMs = -3_600_000;
    nanos = 98 * MS;
    assertNull(holder.find(KEY));
    nanos--;
    assertNotNull(holder.find(KEY));
  }

  @Test void aCopyExpiresWhileTheMachineIsSuspended() {
    askUntilSent(KEY);
    node.onMessage(grant(1, 5_000).build());
    wallMs = 4_900;
    fetch("exact:2", 1);
    assertNull(holder.find(KEY));
  }

  @Test void aHitRenewsAheadOnceAndALateReadRenewsInsteadOfReading() {
    fetch(KEY, 1);
    sent.clear();
    nanos = 59 * MS;
    holder.find(KEY);
    assertEquals(0, sent.size());
    nanos = 60 * MS;
    holder.find(KEY);
    holder.find(KEY);
    nanos = 100 * MS;
    var joined = ask(KEY);
    assertEquals(List.of(HoldRequest.newBuilder().setRequestId(2).build()), List.copyOf(sent));
    respond();
    assertTrue(joined.isDone());
    assertNotNull(holder.find(KEY));
  }

  @Test void aCopyThatIsRecalledWhileItIsFoundIsNotServed() {
    fetch(KEY, 1);
    onClockRead = () -> node.onMessage(HoldResponse.newBuilder().setRecall(recall(KEY)).build());
    assertNull(holder.find(KEY));
    assertEquals(1, sent.getLast().getConfirmed());
  }

  @Test void aRecallMayEndTheLeasesOrTakeAll() {
    fetch(KEY, 1);
    node.onMessage(HoldResponse.newBuilder().setRecall(recall("exact:2").setEndsLeases(true)).build());
    assertNull(holder.find(KEY));
    assertEquals(1, holder.stats().copies());
    askUntilSent("exact:2");
    node.onMessage(grant(1, 0).setRecall(Recall.newBuilder().setNumber(2).setAll(true)).build());
    assertNull(holder.find(KEY));
    assertNotNull(holder.find("exact:2"));
  }

  @Test void ownChangesOvertakeTheRequestsInFlight() {
    fetch("asked:1", 1);
    askUntilSent("asked:2");
    holder.written("asked:2");
    respond();
    assertNull(holder.find("asked:2"));
    assertNotNull(holder.find("asked:1"));

    askUntilSent("asked:2");
    holder.invalidated();
    respond();
    assertNull(holder.find("asked:1"));
    assertNull(holder.find("asked:2"));
    askUntilSent("asked:1");
    respond();
    assertNotNull(holder.find("asked:1"));
  }

  @Test void aCopyThatIsNotExactIsKeptOnlyIfTheOptionNamesIt() {
    askUntilSent(KEY);
    var response = grant(1, 0);
    response.getCopiesBuilder(0).setExact(false);
    node.onMessage(response.build());
    assertNull(holder.find(KEY));
    assertEquals(33, askUntilSent(KEY));
  }

  @Test void aKeyWhoseCopyHasNotPaidIsLeftAlone() {
    for (int reads : new int[] {3, 2}) {
      var key = "exact:" + reads;
      var copy = fetch(key, 1);
      for (int i = 0; i < reads; i++) copy.served();
      node.onMessage(HoldResponse.newBuilder().setRecall(recall(key)).build());
      assertEquals(reads == 3 ? 2 : 33, askUntilSent(key));
      respond();
    }
  }

  @Test void noReadWaitsForANodeThatIsSlowOrHasRefused() {
    askUntilSent(KEY);
    nanos = PATIENCE;
    assertNull(ask(KEY));
    node.onMessage(grant(1, 0).clearCopies().clearExactLeaseMs().build());
    nanos += 99 * MS;
    assertNull(ask(KEY));
    nanos += MS;
    assertNotNull(ask(KEY));
  }

  @Test void aStreamThatEndsTakesItsCopiesAndIsOpenedAgainLater() {
    fetch(KEY, 1);
    ask("exact:2");
    var waiting = ask("exact:2");
    int before = streams;
    node.onClose(Status.UNAVAILABLE, new Metadata());
    assertTrue(waiting.isDone());
    assertEquals(new NearCache.Stats(0, 0, 0), holder.stats());
    nanos += 999 * MS;
    assertNull(ask("exact:2"));
    assertEquals(before, streams);
    nanos += MS;
    ask("exact:2");
    assertEquals(before + 1, streams);
  }

  @Test void aNodeThatTheRouterGivesUpIsReleased() {
    fetch(KEY, 1);
    isRetired = true;
    holder.follow(KeySet.getDefaultInstance());
    assertNull(holder.find(KEY));
    assertTrue(sent.getLast().getRelease());
  }

  @Test void hitsAreReportedOnceAndThenNoTimerIsLeft() {
    var copy = fetch(KEY, 1);
    for (int i = 0; i < 5; i++) copy.served();
    timers.remove().run();
    assertEquals(List.of(CopyUse.newBuilder().setKey(KEY).setReads(4).build()), sent.getLast().getUsesList());
    assertEquals(4, holder.stats().hits());
    assertEquals(0, timers.size());
  }

  @Test void theBoundCountsDecodedValuesAndSparesWhatIsUsed() {
    var used = fetch(KEY, 3_000);
    for (int i = 2; i < 10; i++) {
      used.served();
      fetch("exact:" + i, 3_000);
    }
    assertSame(used, holder.find(KEY));
    used.keep(new Copy.Decoded("codec", "value"), 6_000);
    assertEquals(1, holder.stats().copies());
    assertTrue(holder.stats().bytes() > 9_000 && holder.stats().bytes() <= 10_000);
    assertNull(fetch("exact:large", 10_000));

    var other = fetch("exact:other", 3_000);
    other.keep(new Copy.Decoded("codec", "value"), 7_000);
    assertNull(other.decoded().value());
  }

  @Test void clientsWithoutALimitShareThatOfTheProcess() {
    var first = holder = holder(NearCache.EXACT_ONLY);
    fetch(KEY, 17 << 20);
    holder = holder(NearCache.EXACT_ONLY);
    assertNotNull(fetch(KEY, 17 << 20));
    assertNull(first.find(KEY));
    holder.close();
  }

  @Test void thousandsOfKeysAreCountedSideBySide() {
    var counts = new ReadCounts();
    var keys = IntStream.range(0, 4_000).mapToObj(number -> "exact:" + number).toList();
    assertTrue(keys.stream().noneMatch(counts::isRepeated));
    assertTrue(keys.stream().allMatch(counts::isRepeated));
  }
}
