package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.GetOutcome.GET_OUTCOME_MISS;
import static cacheservice.v1.GetOutcome.GET_OUTCOME_STALE;

import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.LoadFailed;
import cacheservice.CacheServiceException.OriginBusy;
import cacheservice.driver.v1.AwaitedLoad;
import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.LoadFailure;
import cacheservice.v1.ErrorKind;
import com.google.protobuf.ByteString;
import java.util.HashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;

/**
 * A read that ends with a value, the right to load it, or an error. It takes step 1 of "Leases" in
 * clients/conformance/PROTOCOL.md. Only a wait is a unary call.
 */
final class LeasedRead {
  /** The response has a value or a token. */
  record Answer(GetResponse response, boolean hasWaited) {
    static final Answer NONE = new Answer(GetResponse.getDefaultInstance(), false);
  }

  /** One of the places for equal waits on a node. */
  record Place(GetRequest poll, int number) {}

  /**
   * A wait on the node gets its value soonest, but hundreds of unary calls would stall the node.
   */
  private static final int MAX_EQUAL_WAITS = 8;

  /** The token of a caller that is to load without a lease. No node has granted it. */
  static final ByteString STORES_NOTHING = ByteString.copyFrom(new byte[16]);

  /** How long a caller stays in a queue that has become backed up while it waited. */
  private static final long QUEUED = 2 * SECOND;

  /** The least time between two waits. A node with too many waiting callers responds at once. */
  private static final long PAUSE = 250 * MS;

  final CompletableFuture<Answer> result;
  private final Nodes nodes;
  private final GetRequest request;
  private final CompletableFuture<?> caller;
  private final Executor callbacks;
  private final long start = System.nanoTime();
  private final long limit;
  private final boolean mayQueue;
  private boolean hasWaited;

  /**
   * Begins nothing yet.
   *
   * @param mayQueue whether the origin may have a limit, so that the caller has to look at its
   *     queue every second
   * @param caller is done once the caller has left, after which no wait begins
   */
  LeasedRead(
      Nodes nodes,
      GetRequest request,
      long limit,
      boolean mayQueue,
      CompletableFuture<?> caller,
      Executor callbacks) {
    this.nodes = nodes;
    this.request = request;
    this.limit = limit;
    this.caller = caller;
    this.callbacks = callbacks;
    this.mayQueue = mayQueue;
    result = nodes.newFuture();
  }

  /** {@code first} is null unless the first read has been sent already. */
  CompletableFuture<Answer> begin(CompletableFuture<KeyResult> first) {
    var read = first != null ? first : nodes.call(Operation.leased(request), limit, Call.DIRECT);
    read.whenCompleteAsync(
        (found, error) -> take(error == null ? found.getGet() : null, error, 0), callbacks);
    return result;
  }

  private long elapsed() {
    return System.nanoTime() - start;
  }

  /** The wait ends shortly before the limit, so that the caller learns what it has waited for. */
  private long waitLeft() {
    return limit - Math.min(50 * MS, limit / 10) - elapsed();
  }

  private void take(GetResponse response, Throwable error, long pause) {
    if (error != null) {
      result.completeExceptionally(error);
    } else if (isAwaited(response)) {
      await(response, pause);
    } else {
      end(response);
    }
  }

  /** Whether another caller loads the key, or its load is queued. */
  static boolean isAwaited(GetResponse response) {
    return response.getOutcome() == GET_OUTCOME_MISS
        && response.getLeaseToken().isEmpty()
        && response.getAwaitedLoad() == AwaitedLoad.AWAITED_LOAD_UNSPECIFIED
        && (!response.hasLoadFailure() || response.getLoadFailure().getMayWait());
  }

  private void await(GetResponse miss, long pause) {
    long left = waitLeft();
    // The caller may hold a thread, and so is kept out of a queue that is backed up.
    if (left < MS
        || caller.isDone()
        || miss.getLoadFailure().getQueueStands() && (!hasWaited || elapsed() >= QUEUED)) {
      end(miss);
    } else if (pause > 0) {
      nodes.unlessDone(result, Math.min(pause, left), () -> await(miss, 0));
    } else {
      hasWaited = true;
      var poll = request.toBuilder().setTicket(miss.getTicket()).build();
      var own = new CompletableFuture<Void>();
      CompletableFuture<Void> other = null;
      for (int number = 0; number < MAX_EQUAL_WAITS; number++) {
        var place = new Place(poll, number);
        other = nodes.waits.putIfAbsent(place, own);
        if (other == null) {
          waitOnNode(place, own, left);
          return;
        }
      }
      follow(other, poll, miss, left);
    }
  }

  private void waitOnNode(Place place, CompletableFuture<Void> ended, long left) {
    var wait = place.poll.toBuilder();
    wait.getLeaseBuilder().setWaitMs((int) (Math.min(left, mayQueue ? SECOND : 60 * SECOND) / MS));
    long sentAt = elapsed();
    nodes
        .call(
            DriverServiceGrpc.getGetMethod(),
            wait.build(),
            Call.Kind.WAITING,
            limit - sentAt,
            Call.DIRECT)
        .whenComplete((response, error) -> {
          nodes.waits.remove(place, ended);
          ended.complete(null);
          callbacks.execute(() -> take(response, error, sentAt + PAUSE - elapsed()));
        });
  }

  /** Ends with the wait of another caller, and then reads for itself, in a batch. */
  private void follow(CompletableFuture<Void> other, GetRequest poll, GetResponse miss, long left) {
    long beganAt = elapsed();
    var isDue = new CompletableFuture<Boolean>();
    other.thenRun(() -> isDue.complete(true));
    nodes.schedule(isDue, left, () -> isDue.complete(false));
    isDue.thenAcceptAsync(
        due -> {
          if (!due || caller.isDone() || waitLeft() < MS) {
            end(miss);
            return;
          }
          nodes
              .call(Operation.leased(poll), limit - elapsed(), callbacks)
              .whenComplete((found, error) ->
                  take(error == null ? found.getGet() : null, error, beganAt + PAUSE - elapsed()));
        },
        callbacks);
  }

  private void end(GetResponse last) {
    if (!last.getLeaseToken().isEmpty()) {
      result.complete(new Answer(last, false));
    } else if (last.getOutcome() != GET_OUTCOME_MISS) {
      result.complete(new Answer(last, hasWaited && last.getOutcome() != GET_OUTCOME_STALE));
    } else if (last.hasLoadFailure()) {
      result.completeExceptionally(refusal(last.getLoadFailure()));
    } else if (isAwaited(last)) {
      result.completeExceptionally(
          new DeadlineExceeded(
              "another caller is still loading "
                  + Log.quoted(request.getKey())
                  + "; allow a longer wait"));
    } else {
      result.complete(new Answer(last.toBuilder().setLeaseToken(STORES_NOTHING).build(), false));
    }
  }

  private CacheServiceException refusal(LoadFailure failure) {
    var message = Log.quoted(request.getKey()) + " could not be loaded: " + failure.getError();
    var metadata = new HashMap<String, String>();
    metadata.put("retry_after_ms", Integer.toString(failure.getRetryAfterMs()));
    if (failure.getErrorKind() == ErrorKind.ERROR_KIND_OTHER) {
      metadata.put("error_kind", "OTHER");
    }
    return (failure.getMayWait() ? new OriginBusy(message) : new LoadFailed(message))
        .with(metadata);
  }
}
