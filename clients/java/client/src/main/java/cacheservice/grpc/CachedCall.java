package cacheservice.grpc;

import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException;
import cacheservice.CacheServiceException.*;
import cacheservice.Claim;
import cacheservice.Uncached;
import com.google.protobuf.Any;
import com.google.protobuf.Duration;
import com.google.protobuf.Message;
import com.google.rpc.RetryInfo;
import io.grpc.*;
import io.grpc.protobuf.StatusProto;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.logging.Logger;

/** A call that is answered from the cache, or whose handler is the key's loader. */
final class CachedCall<Q, R> extends HeldCall<Q, R> {
  private static final Metadata.Key<String> PUSHBACK = Metadata.Key.of("grpc-retry-pushback-ms", Metadata.ASCII_STRING_MARSHALLER);
  private static final AtomicLong WARNED_IN_MINUTE = new AtomicLong(Long.MIN_VALUE);

  /** Null if the call bypasses the cache. */
  private volatile Claim<R> claim;
  private volatile MethodPolicy.Key key;

  CachedCall(ResponseCacheInterceptor owner, MethodPolicy policy, ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
    super(owner, policy, call, headers, next);
  }

  @Override void serve(Message fields) {
    key = policy.keyOf(fields, headers);
    var cause = Uncached.NO_TENANT;
    try {
      var scope = owner.scopeOf(headers);
      var named = key.text();
      if (scope.has(named)) {
        key = new MethodPolicy.Key(scope.key(named), key.bypass());
        cause = Uncached.UNSTORABLE;
        if (key.bypass() == null) claim = claim(key.text(), scope.tags(named, policy.tagsOf(fields)));
      }
    } catch (LoadFailed | DeadlineExceeded | Cancelled | Overloaded error) {
      refuse(error);
      return;
    } catch (CacheServiceException error) {
      long minute = System.nanoTime() / 60_000_000_000L;
      if (WARNED_IN_MINUTE.getAndSet(minute) != minute) Logger.getLogger("cacheservice").warning("calls bypass the cache: " + error);
    }
    if (claim == null && key.bypass() == null) key = new MethodPolicy.Key(key.text(), cause);
    if (claim == null) runHandler();
    else if (claim.mustLoad()) claim.context().run(this::runHandler);
    else send(cached(claim.value()), "hit", claim.hasWaited() ? "fwd=miss; collapsed" : "hit");
  }

  /** While an invalidation is pending, nobody shares the load, but it needs a permit of the same origin. */
  private Claim<R> claim(String key, List<String> tags) {
    var codec = new Shape.Codec<>(call.getMethodDescriptor(), policy.mark);
    var options = policy.options(codec).tags(tags);
    return owner.client.claim(key, owner.invalidations.covers(key, tags) ? options.unshared(null) : options);
  }

  @Override CompletableFuture<Boolean> handlerEnded(Reply<R> reply) {
    var status = reply.status();
    if (claim == null) {
      if (status.isOk()) owner.client.countUncached(key.text(), key.bypass());
      return completedFuture(send(reply, "bypass", "fwd=bypass"));
    }
    var forwarded = claim.refreshes() ? "fwd=stale" : "fwd=miss";
    if (status.isOk() || status.getCode() == Status.Code.NOT_FOUND && policy.cache.getNotFoundTtlSeconds() > 0 && reply.thrown() == null) {
      return claim.fill(reply.response()).thenApply(unused -> send(reply, "miss", forwarded));
    }
    // The nodes show the error to other callers, so a status goes without its message.
    boolean isException = status.getCode() == Status.Code.UNKNOWN && status.getCause() != null;
    var error = isException ? status.getCause() : status.getCode().toStatus().asRuntimeException();
    return claim.fail(error).thenApply(old -> {
      if (old.isPresent()) return send(cached(old.get().value()), "stale", "fwd=stale; detail=fallback");
      return error instanceof LoadFailed nested ? refuse(nested) : send(reply, "miss", forwarded);
    });
  }

  /** Whether the handler has a context of its own, so that its response can be stored after the caller has left. */
  private boolean isDetached() { return claim != null && claim.context().getDeadline() != context.getDeadline(); }

  @Override boolean isHandlerCancelled() { return isDetached() ? claim.context().isCancelled() : super.isHandlerCancelled(); }

  @Override public void onCancel() {
    if (isDetached()) claim.context().addListener(ended -> super.onCancel(), task -> CompletableFuture.runAsync(context.wrap(task)));
    else super.onCancel();
  }

  @Override void handlerCancelled() {
    if (claim != null) claim.abandon();
  }

  private Reply<R> cached(R response) {
    return response == null ? Reply.of(Status.NOT_FOUND.withDescription("not found")) : new Reply<>(null, response, Status.OK, new Metadata(), null);
  }

  /** Says nothing of the cause, which may be another caller's error. */
  private boolean refuse(CacheServiceException error) {
    if (error instanceof DeadlineExceeded || error instanceof Cancelled) {
      var status = error instanceof Cancelled ? Status.CANCELLED : Status.DEADLINE_EXCEEDED;
      return send(Reply.of(status.withDescription("the response was not loaded in time")), "refused", "detail=refused");
    }
    long seconds = error instanceof LoadFailed failed ? Math.max(1, failed.retryAfter().plusMillis(999).toSeconds()) : 1;
    var refusal = StatusProto.toStatusException(com.google.rpc.Status.newBuilder()
        .setCode(Status.Code.UNAVAILABLE.value())
        .setMessage("the response cannot be loaded now; retry in " + seconds + " s")
        .addDetails(Any.pack(RetryInfo.newBuilder().setRetryDelay(Duration.newBuilder().setSeconds(seconds)).build()))
        .build());
    refusal.getTrailers().put(PUSHBACK, String.valueOf(seconds * 1_000));
    return send(new Reply<>(null, null, refusal.getStatus(), refusal.getTrailers(), null), "refused", "detail=refused");
  }
}
