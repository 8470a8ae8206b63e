package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;

import cacheservice.CacheServiceException.OutcomeUnknown;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.CollectionWrite.Popped;
import cacheservice.driver.v1.CollectionDriverServiceGrpc;
import cacheservice.driver.v1.CollectionOperation;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.ListPopRequest;
import cacheservice.driver.v1.ListPopResponse;
import cacheservice.driver.v1.RevokeRequest;
import cacheservice.v1.Attempt;
import cacheservice.v1.CollectionOutcome;
import com.google.common.cache.CacheBuilder;
import com.google.protobuf.ByteString;
import io.grpc.Context;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Supplier;

/** The pops of one client, by "A pop loses nothing" in clients/conformance/PROTOCOL.md. */
final class Pops {
  /** Well below what the channels accept. */
  static final int MAX_BYTES = 1 << 29;

  /** A connection that has died in silence is noticed after a call. */
  private static final long MAX_WAIT = 60 * SECOND;

  private static final long RESULTS_KEPT = 600 * SECOND;
  private static final double FETCH_WINDOW_SECONDS = 2 * 86_400;
  private static final int LARGE_RESULT_BYTES = 16 << 10;

  // A request id has a mark, a sequence number and a slot, as in cacheservice/wire/pop_ids.py.
  private static final long MARK = 0b101101L << 56;
  private static final long STEP = 1L << 41;
  private static final long ACKNOWLEDGES = 1L << 40;

  private final Nodes nodes;

  /** By key, the next ids of the slots whose results have arrived. Using one acknowledges that. */
  private final Map<String, Deque<Long>> slots =
      CacheBuilder.newBuilder().maximumSize(1_000).<String, Deque<Long>>build().asMap();

  /** Each is complete when its elements are with their caller, or back in their list. */
  private final Set<CompletableFuture<Void>> unsettled = ConcurrentHashMap.newKeySet();

  private volatile boolean isClosed;

  Pops(Nodes nodes) {
    this.nodes = nodes;
  }

  /**
   * Refuses further pops, whose responses would be lost with the connections. The result is
   * complete when the earlier ones are settled, with the recoveries that they begin meanwhile.
   */
  CompletableFuture<Void> close() {
    isClosed = true;
    var open =
        unsettled.stream().filter(each -> !each.isDone()).toArray(CompletableFuture<?>[]::new);
    return open.length == 0
        ? CompletableFuture.completedFuture(null)
        : CompletableFuture.allOf(open).thenCompose(_ -> close());
  }

  <T> Popped<T> pop(Operation pop, long wait, ValueCodec<T> codec) {
    long start = System.nanoTime();
    // A duplicate need not wait for its error.
    boolean isDue = wait == 0 || !requestOf(pop).getOptions().getIdempotencyKey().isEmpty();
    for (; isDue || awaitTurn(pop.key(), start, wait); isDue = false) {
      var popped = popOnce(pop, codec);
      if (!popped.elements().isEmpty()
          || !popped.write().done()
          || System.nanoTime() - start >= wait) {
        return popped;
      }
    }
    return new Popped<>(List.of(), new CollectionWrite(true, 0, 0, 0, 0, 0));
  }

  /** The wait removes nothing, so it can be cancelled, and repeated on another node. */
  private boolean awaitTurn(String key, long start, long wait) {
    do {
      long end = System.nanoTime() + Math.min(wait - (System.nanoTime() - start), MAX_WAIT);
      Supplier<ListPopRequest> request =
          () ->
              ListPopRequest.newBuilder()
                  .setKey(key)
                  .setWaitOnly(true)
                  .setWaitSeconds(Math.max(1, (end - System.nanoTime()) / MS) / 1e3)
                  .setWaitedMs(Math.clamp((System.nanoTime() - start) / MS, 0, Integer.MAX_VALUE))
                  .build();
      try (var context = Context.ROOT.withCancellation()) {
        long limit = end - System.nanoTime() + nodes.timeout;
        var call =
            new UnaryCall<>(
                nodes,
                CollectionDriverServiceGrpc.getListPopMethod(),
                request,
                Call.Kind.WAITING,
                limit,
                context,
                Call.DIRECT);
        if (Blocking.awaitInContext(call.begin()).getIsDue()) {
          return true;
        }
      }
    } while (System.nanoTime() - start < wait);
    return false;
  }

  private <T> Popped<T> popOnce(Operation pop, ValueCodec<T> codec) {
    Blocking.requireCaller();
    var settled = new CompletableFuture<Void>();
    unsettled.add(settled);
    try {
      if (isClosed) {
        throw new Unavailable("the client is closed");
      }
      var response = send(pop);
      if (response.getState().getOutcome() == CollectionOutcome.COLLECTION_OUTCOME_ALREADY_DONE) {
        throw new OutcomeUnknown(
            "an earlier call with this idempotency key has popped from " + Log.quoted(pop.key()));
      }
      return new Popped<>(deliver(pop, response, codec), CollectionWrite.of(response.getState()));
    } finally {
      unsettled.remove(settled);
      settled.complete(null);
    }
  }

  private ListPopResponse send(Operation pop) {
    var free = slots.computeIfAbsent(pop.key(), _ -> new ConcurrentLinkedDeque<>());
    long id =
        free.poll() instanceof Long next
            ? next
            : MARK | ThreadLocalRandom.current().nextLong(1L << 56) & ~ACKNOWLEDGES;
    var call = new KeyCall(nodes, pop, nodes.timeout, Call.DIRECT);
    call.requestId = id;
    ListPopResponse response;
    try {
      response = Blocking.join(call.begin()).getCollection().getListPop();
    } catch (OutcomeUnknown error) {
      inBackground(
          pop,
          () ->
              fetch(call)
                  .map(late -> late.getCollection().getListPop())
                  .ifPresent(late -> pushBack(pop, late, late.getElementsList())));
      throw error;
    }
    if ((id + 2 * STEP) >> 56 == MARK >> 56) {
      free.push(id + STEP);
    }
    if (response.getSerializedSize()
        >= LARGE_RESULT_BYTES) { // The slot's next pop may be long in coming.
      nodes.call(
          Operation.upkeep(
              pop.key(),
              KeyOperation.newBuilder()
                  .setRevoke(
                      RevokeRequest.newBuilder()
                          .setKey(pop.key())
                          .setRequestId(id + ACKNOWLEDGES))));
    }
    return response;
  }

  private <T> List<T> deliver(Operation pop, ListPopResponse response, ValueCodec<T> codec) {
    var elements = new ArrayList<T>();
    var decodable = new ArrayList<ByteString>();
    var undecodable = new ArrayList<byte[]>();
    UndecodableValue first = null;
    try {
      for (var element : response.getElementsList()) {
        try {
          elements.add(Values.decode(pop.key(), element, codec));
          decodable.add(element);
        } catch (UndecodableValue error) {
          undecodable.add(element.toByteArray());
          first = first == null ? error : first;
        }
      }
      if (response.getElementsCount() > 0) {
        Blocking.requireCaller();
      }
    } catch (RuntimeException | Error error) {
      pushBack(pop, response, response.getElementsList());
      throw error;
    }
    if (first == null) {
      return elements;
    }
    pushBack(pop, response, decodable);
    throw first.withElements(undecodable);
  }

  /** Restores the elements, and the time to live and tags of a list that the pop has emptied. */
  private void pushBack(Operation pop, ListPopResponse popped, List<ByteString> elements) {
    if (elements.isEmpty()) {
      return;
    }
    var operation = CollectionOperation.newBuilder();
    operation
        .getListPushBuilder()
        .setKey(pop.key())
        .addAllElements(elements.reversed())
        .setAtFront(requestOf(pop).getAtFront())
        .getOptionsBuilder()
        .setTtlSeconds(popped.getTtlSeconds())
        .addAllTags(popped.getTagsList());
    var call =
        new KeyCall(nodes, Operation.write(pop.key(), operation), nodes.timeout, Call.DIRECT);
    if (call.begin().handle((_, error) -> error != null).join()) {
      inBackground(pop, () -> pushAgain(call));
    }
  }

  /** Repeats a push while it is known not to be executed. */
  private void pushAgain(KeyCall first) {
    var call = first;
    for (int round = 0; call.isCompletedExceptionally(); round++) {
      if (call.exceptionNow() instanceof OutcomeUnknown && fetch(call).isPresent()) {
        return;
      }
      pauseOrThrow((CacheServiceException) call.exceptionNow(), first, round);
      call = new KeyCall(nodes, first.operation, nodes.timeout, Call.DIRECT);
      call.begin().exceptionally(_ -> null).join();
    }
  }

  /**
   * Returns the recorded result of a write whose attempts have expired. Is empty if it was not
   * executed.
   */
  private Optional<KeyResult> fetch(KeyCall lost) {
    var attempt =
        Attempt.newBuilder()
            .setRequestId(lost.requestId)
            .setRetryWindowSeconds(FETCH_WINDOW_SECONDS)
            .build();
    var fetch =
        new Operation(
            lost.operation.key(),
            lost.operation.with(attempt),
            Operation.Form.READS,
            Call.Kind.PLAIN);
    for (int round = 0; ; round++) {
      var call = new KeyCall(nodes, fetch, nodes.timeout, Call.DIRECT);
      call.attempts = 1; // A flat request has no window.
      try {
        return Optional.of(Blocking.join(call.begin()));
      } catch (CacheServiceException error) {
        long recordedMs = Long.parseLong(error.metadata().getOrDefault("records_ms", "0"));
        if ("request_id".equals(error.metadata().get("field"))
            || System.nanoTime() - lost.start < recordedMs * MS) {
          return Optional.empty();
        }
        pauseOrThrow(error, lost, round);
      }
    }
  }

  private void pauseOrThrow(CacheServiceException error, KeyCall first, int round) {
    if (!Nodes.isTransient(error)
        || System.nanoTime() - first.start > RESULTS_KEPT
        || !nodes.sleep(Nodes.backoff(round + 3, 3 * SECOND))) {
      throw error;
    }
  }

  private void inBackground(Operation pop, Runnable recovery) {
    var settled =
        CompletableFuture.runAsync(recovery, nodes.executor)
            .exceptionally(error -> {
              Log.error(
                  "pop",
                  "elements of "
                      + Log.quoted(pop.key())
                      + " may be lost, because a pop could not be undone: "
                      + Nodes.unwrapped(error).getMessage());
              return null;
            });
    unsettled.add(settled);
    settled.thenRun(() -> unsettled.remove(settled));
  }

  private static ListPopRequest requestOf(Operation pop) {
    return pop.message().getCollection().getListPop();
  }
}
