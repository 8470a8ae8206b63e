package cacheservice.grpc;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.Removals.Kind;
import cacheservice.Removals.Name;
import cacheservice.grpc.Invalidations.Result;
import com.google.protobuf.Message;
import io.grpc.*;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** A call that removes what its handler may have changed, before the reply is sent. */
final class InvalidatingCall<Q, R> extends HeldCall<Q, R> {
  /** Not UNAVAILABLE, because the caller must not repeat the change. */
  private static final Status LOST = Status.INTERNAL.withDescription("the call has taken effect, but its cached responses could not be invalidated");

  private final List<Name> names = new ArrayList<>();

  InvalidatingCall(ResponseCacheInterceptor owner, MethodPolicy policy, ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
    super(owner, policy, call, headers, next);
  }

  @Override void serve(Message fields) {
    try {
      var scope = owner.scopeOf(headers);
      policy.keysRemovedBy(fields).forEach(key -> names.add(new Name(Kind.KEY, scope.key(key))));
      policy.tagsOf(fields).forEach(tag -> names.add(new Name(Kind.TAG, scope.tag(tag))));
    } catch (InvalidArgument error) {
      hasEnded.set(true);
      var why = "the call's cached responses cannot be invalidated: " + error.getMessage();
      send(Reply.of(Status.FAILED_PRECONDITION.withDescription(why)), "skipped", null);
      return;
    }
    runHandler();
  }

  @Override CompletableFuture<Boolean> handlerEnded(Reply<R> reply) {
    var code = reply.status().getCode();
    if (code == Status.Code.UNAUTHENTICATED || code == Status.Code.PERMISSION_DENIED) {
      return CompletableFuture.completedFuture(send(reply, "skipped", null));
    }
    long left = context.getDeadline() == null ? Long.MAX_VALUE : context.getDeadline().timeRemaining(NANOSECONDS);
    if (code != Status.Code.OK && (left <= 0 || context.isCancelled())) owner.invalidations.removeLater(names);
    return owner.invalidations.remove(names, Math.max(100_000_000, left / 2)).thenApply(result ->
        send(result == Result.LOST && code == Status.Code.OK ? Reply.of(LOST) : reply, result == Result.DONE ? "done" : "deferred", null));
  }

  @Override void handlerCancelled() {
    owner.invalidations.remove(names, 100_000_000);
    owner.invalidations.removeLater(names);
  }
}
