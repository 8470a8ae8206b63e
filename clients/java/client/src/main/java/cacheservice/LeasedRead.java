package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.GetOutcome.*;

import cacheservice.CacheServiceException.*;
import cacheservice.Nodes.Kind;
import cacheservice.driver.v1.AwaitedLoad;
import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.LoadFailure;
import cacheservice.v1.ErrorKind;
import cacheservice.v1.GetOrLeaseResponse;
import com.google.protobuf.ByteString;
import java.util.HashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;

/**
 * A read that ends with a value, the right to load it, or an error, as {@code GetOrLease} does. That rpc cannot travel on an
 * {@link Exchange} stream, so this takes step 1 of "Leases" in clients/conformance/PROTOCOL.md. Only a wait is a unary call.
 */
final class LeasedRead {
  /** The token of a caller that is to load without a lease. No node has granted it. */
  private static final ByteString STORES_NOTHING = ByteString.copyFrom(new byte[16]);
  /** How long a caller stays in a queue that has become backed up while it waited. */
  private static final long QUEUED = 2 * SECOND;
  /** The least time between two waits. A node with too many waiting callers responds at once. */
  private static final long PAUSE = 250 * MS;

  final CompletableFuture<GetOrLeaseResponse> result;
  private final Nodes nodes;
  private final GetRequest request;
  private final CompletableFuture<?> caller;
  private final Executor callbacks;
  private final long start = System.nanoTime(), limit;
  private final boolean mayQueue;
  private boolean hasWaited;

  /**
   * @param mayQueue whether the origin may have a limit on loads, so that the caller has to look at its queue every second
   * @param caller is done once the caller has left, after which no wait begins
   */
  LeasedRead(Nodes nodes, GetRequest request, long limit, boolean mayQueue, CompletableFuture<?> caller, Executor callbacks) {
    this.nodes = nodes;
    this.request = request;
    this.limit = limit;
    this.caller = caller;
    this.callbacks = callbacks;
    this.mayQueue = mayQueue;
    result = nodes.newFuture();
    send(request);
  }

  private long elapsed() { return System.nanoTime() - start; }

  /** The wait ends shortly before the limit, so that the caller learns what it has waited for. */
  private long waitLeft() { return limit - Math.min(50 * MS, limit / 10) - elapsed(); }

  private void send(GetRequest read) {
    long sentAt = elapsed();
    nodes.call(DriverServiceGrpc.getGetMethod(), Kind.WAITING, limit - sentAt, read, callbacks).whenComplete((response, error) -> {
      if (error != null) result.completeExceptionally(error);
      else if (isAwaited(response)) await(response, hasWaited ? sentAt + PAUSE - elapsed() : 0);
      else end(response);
    });
  }

  private static boolean isAwaited(GetResponse response) {
    return response.getOutcome() == GET_OUTCOME_MISS && response.getLeaseToken().isEmpty()
        && response.getAwaitedLoad() == AwaitedLoad.AWAITED_LOAD_UNSPECIFIED && (!response.hasLoadFailure() || response.getLoadFailure().getMayWait());
  }

  private void await(GetResponse miss, long pause) {
    long left = waitLeft();
    // The caller may hold a thread, and so is kept out of a queue that is backed up.
    if (left < MS || caller.isDone() || miss.getLoadFailure().getQueueStands() && (!hasWaited || elapsed() >= QUEUED)) {
      end(miss);
    } else if (pause > 0) {
      nodes.unlessDone(result, Math.min(pause, left), () -> await(miss, 0));
    } else {
      hasWaited = true;
      var lease = request.getLease().toBuilder().setWaitMs((int) (Math.min(left, mayQueue ? SECOND : 60 * SECOND) / MS));
      send(request.toBuilder().setLease(lease).setTicket(miss.getTicket()).build());
    }
  }

  private void end(GetResponse last) {
    var response = GetOrLeaseResponse.newBuilder().setOutcome(last.getOutcome());
    if (!last.getLeaseToken().isEmpty()) {
      result.complete(response.setValue(last.getValue()).setLeaseToken(last.getLeaseToken()).setRecentlyChanged(last.getRecentlyChanged()).build());
    } else if (last.getOutcome() != GET_OUTCOME_MISS) {
      result.complete(response.setValue(last.getValue()).setWaited(hasWaited && last.getOutcome() != GET_OUTCOME_STALE).build());
    } else if (last.hasLoadFailure()) {
      result.completeExceptionally(refusal(last.getLoadFailure()));
    } else if (isAwaited(last)) {
      result.completeExceptionally(new DeadlineExceeded("another caller is still loading " + Log.quoted(request.getKey()) + "; allow a longer wait"));
    } else {
      result.complete(response.setLeaseToken(STORES_NOTHING).build());
    }
  }

  private CacheServiceException refusal(LoadFailure failure) {
    var message = Log.quoted(request.getKey()) + " could not be loaded: " + failure.getError();
    var metadata = new HashMap<String, String>();
    metadata.put("retry_after_ms", Integer.toString(failure.getRetryAfterMs()));
    if (failure.getErrorKind() == ErrorKind.ERROR_KIND_OTHER) metadata.put("error_kind", "OTHER");
    return (failure.getMayWait() ? new OriginBusy(message) : new LoadFailed(message)).with(metadata);
  }
}
