package cacheservice;

import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.ErrorKind.*;
import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.LocalLoads.Outcome;
import cacheservice.Nodes.Kind;
import cacheservice.v1.*;
import com.google.protobuf.ByteString;
import io.grpc.Context;
import io.grpc.MethodDescriptor;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;

/**
 * A cached value, or the duty to load it while other callers wait. If {@link #mustLoad}, end the claim with
 * {@link #fill}, {@link #reserve}, {@link #fail}, {@link #skip} or {@link #abandon}, from any thread. Only the first of these has an effect.
 * They work even if the thread is interrupted or the caller's gRPC context is cancelled, and their futures never fail.
 */
public final class Claim<T> implements AutoCloseable {
  private static final Context.Key<Claim<?>> CURRENT = Context.key("cacheservice-claim");

  private final Claiming<T> caller;
  private final StoredClient client;
  private final Cached<T> found;
  private final ByteString token;
  private final boolean isRecentlyChanged, hasWaited;
  private final LocalLoads.Load localLoad;
  /** Null unless the load may outlast its caller. See {@link LateLoads}. */
  private final Context.CancellableContext detached;
  /** The caller's, unless the application has asked for {@link #context} and got the detached one. */
  private volatile Context loaderContext;
  private final AtomicBoolean isOpen = new AtomicBoolean();
  /** Complete when the node knows of the lease's end, or will not be told. */
  final CompletableFuture<Void> released = new CompletableFuture<>();
  private final long start = System.nanoTime();
  private final AtomicReference<ReadTime> earliestRead = new AtomicReference<>();

  Claim(Claiming<T> caller, Cached<T> found, GetOrLeaseResponse response, LocalLoads.Load localLoad) {
    this.caller = caller;
    this.found = found;
    this.localLoad = localLoad;
    client = caller.client;
    loaderContext = caller.context;
    token = response.getLeaseToken();
    isRecentlyChanged = response.getRecentlyChanged();
    hasWaited = response.getWaited();
    isOpen.set(mustLoad());
    boolean detaches = mustLoad() && Nodes.timeLeft(caller.context, caller.lease()) < caller.lease() && client.lateLoads.areRecent(caller.key);
    detached = detaches ? client.nodes.detached(caller.context, caller.lease()) : null;
    if (token.isEmpty()) return;
    client.leases.add(this);
    released.thenRun(() -> client.leases.remove(this));
    client.nodes.unlessDone(released, (long) (Math.max(60, caller.options.lease) * SECOND), () -> released.complete(null));
  }

  /** The claim whose loader is running in the current gRPC context. */
  public static Optional<Claim<?>> current() { return Optional.ofNullable(CURRENT.get()); }

  static List<String> enclosingKeys(StoredClient client) {
    var keys = new ArrayList<String>();
    for (var claim = CURRENT.get(); claim != null; claim = CURRENT.get(claim.caller.context)) {
      if (claim.client == client && claim.isOpen.get()) keys.add(claim.caller.key);
    }
    return keys;
  }

  /** Whether a loader of any client is running in the context. */
  static boolean isLoading(Context context) {
    for (var claim = CURRENT.get(context); claim != null; claim = CURRENT.get(claim.caller.context)) {
      if (claim.isOpen.get()) return true;
    }
    return false;
  }

  public boolean mustLoad() { return !token.isEmpty() || localLoad != null; }

  /** Whether the value is that of another caller's load, for which this one has waited. */
  public boolean hasWaited() { return hasWaited; }

  /** Whether the load is to replace an entry that has expired or soon will. */
  public boolean refreshes() { return mustLoad() && found != null; }

  /** The cached value, which is null if the row does not exist. It is an error to ask if {@link #mustLoad}. */
  public T value() {
    if (mustLoad()) throw new IllegalStateException(Log.quoted(caller.key) + " has to be loaded");
    return found.value();
  }

  /** Whether to query the primary database, because its replicas may still have the old row. */
  public boolean isRecentlyChanged() { return isRecentlyChanged; }

  /**
   * The caller's context, marked as this claim's. Run the loader in it, so that its own loads count as nested. While the
   * namespace's loads outlast their callers' deadlines, it ends with the lease instead of the caller.
   */
  public Context context() {
    if (detached != null) loaderContext = detached;
    return loaderContext.withValue(CURRENT, this);
  }

  /**
   * Says that the value may show rows from before this claim, as after a snapshot. It is then stored or shared only if
   * its key has not changed since. That also holds for the values of the enclosing loaders.
   */
  public void readSince(ReadTime time) {
    for (Claim<?> claim = this; claim != null; claim = CURRENT.get(claim.caller.context)) claim.earliestRead.accumulateAndGet(time, ReadTime::earlier);
  }

  /**
   * Stores the loaded value, or null for a row that does not exist, unless the key has changed meanwhile. If the
   * {@link #context} has ended, the loader may have been cut short, and the claim is abandoned instead.
   */
  public CompletableFuture<Void> fill(T value) { return fill(value, client.nodes.executor); }

  CompletableFuture<Void> fill(T value, Executor callbacks) {
    if (caller.context.getDeadline() != null && hasEnded(caller.context)) client.lateLoads.note(caller.key);
    if (isCutShort()) {
      if (isOpen.get() && localLoad == null) count(value, Uncached.LOST_LEASE);
      return abandon();
    }
    SetRequest.Builder entry;
    try {
      if (!isOpen.get() || caller.options.isUnshared || caller.options.unless.test(value)) return skip(value, Uncached.DECLINED);
      entry = caller.options.request(caller.key, value, client.compressAbove);
    } catch (RuntimeException | Error error) {
      Log.warn("unencodable", Log.quoted(caller.key) + " is not cached: " + error);
      return skip(value, Uncached.UNSTORABLE);
    }
    var sent = agedToken();
    if (isOpen.get() && caller.isCrowdedOut) count(value, Uncached.LOST_LEASE);
    // Without a node, nobody can tell whether older reads are still true.
    if (!end(new Outcome(sent.equals(token) ? entry.build() : null, null, true))) return completedFuture(null);
    return store(entry.setLeaseToken(sent).build(), value, callbacks).thenApply(response -> null);
  }

  /** Reports a value that may only be stored later. The lease ends, and one of the waiting callers loads next. */
  public CompletableFuture<Reservation> reserve(Object value) {
    if (localLoad != null || caller.options.isUnshared || isCutShort()) return skip(value, Uncached.TRANSACTION).thenApply(unused -> Reservation.LOST);
    if (!end(Outcome.NONE)) return completedFuture(Reservation.LOST);
    var request = Reservation.placeholder(caller.key).setLeaseToken(agedToken()).build();
    return store(request, value, client.nodes.executor).thenApply(response -> Reservation.of(client, caller.scope, caller.key, response));
  }

  /** Reports a value that is not to be cached, so that the waiting callers load side by side. Unless it is null, the call is counted. */
  public CompletableFuture<Void> skip(Object value, Uncached reason) {
    if (isOpen.get()) count(value, reason);
    if (!end(new Outcome(null, null, true))) return completedFuture(null);
    return awaited(release(unstored(reason))).thenApply(response -> null);
  }

  private ByteString agedToken() {
    var time = earliestRead.get();
    return time == null ? token : time.appendAge(token, start);
  }

  private CompletableFuture<SetResponse> store(SetRequest request, Object value, Executor callbacks) {
    boolean hasAge = !request.getLeaseToken().equals(token);
    return awaited(tell(CacheServiceGrpc.getSetMethod(), request, response -> {
      if (response.getOutcome() != SetOutcome.SET_OUTCOME_STORED) count(value, hasAge ? Uncached.OLD_READS : Uncached.LOST_LEASE);
      else if (!request.getValue().equals(Reservation.PLACEHOLDER)) client.uncached.stored(caller.key);
      return completedFuture(released.complete(null));
    }, error -> {
      Log.warn("refused", Log.quoted(caller.key) + " is not cached: " + error.getMessage());
      count(value, Uncached.UNSTORABLE);
      return release(ReleaseLeaseRequest.newBuilder().setNotCacheable("the value was refused: " + error.reason()));
    }, 0, callbacks));
  }

  private static ReleaseLeaseRequest.Builder unstored(Uncached reason) {
    return ReleaseLeaseRequest.newBuilder().setNotCacheable("the client has not stored the value: " + reason.label());
  }

  private void count(Object value, Uncached reason) {
    var why = caller.options.isUnshared ? caller.options.whyUnshared : reason;
    if (value != null && why != null && client.isAvailable()) client.uncached.add(caller.ownKey, why);
  }

  /** Reports the loader's error. The result is the entry to return in its place, if there is one. */
  public CompletableFuture<Optional<Cached<T>>> fail(Throwable thrown) {
    var error = Nodes.unwrapped(thrown);
    var kind = client.errorKinds.of(error);
    boolean isStopped = isCutShort() || error instanceof InterruptedException || error instanceof CancellationException;
    if (isStopped && kind != ERROR_KIND_ANSWER) return abandon().thenApply(unused -> Optional.empty());
    boolean isSlow = kind != ERROR_KIND_ANSWER && System.nanoTime() - start >= SECOND / 2;
    if (!end(new Outcome(null, isSlow ? kind : null, true))) return completedFuture(Optional.empty());
    var text = error.toString();
    var request = ReleaseLeaseRequest.newBuilder().setError(text.substring(0, Math.min(text.length(), 1_024))).setErrorKind(kind);
    return awaited(release(request.addAllTags(caller.options.tags))).thenApply(response -> {
      var fallback = (response == null ? ReleaseLeaseResponse.getDefaultInstance() : response).getFallback();
      return Optional.ofNullable(Values.decodeOrMiss(caller.key, fallback.getOutcome(), fallback.getValue(), caller.options.codec))
          .or(() -> Optional.ofNullable(found))
          .filter(old -> kind == ERROR_KIND_OUTAGE || kind == ERROR_KIND_OTHER && !old.isStale())
          .map(old -> {
            Log.warn("fallback", "the cached value of " + Log.quoted(caller.key) + " is served in place of " + text);
            return old;
          });
    });
  }

  /** Passes the duty on to the next caller. */
  public CompletableFuture<Void> abandon() {
    return end(Outcome.NONE) ? awaited(release(ReleaseLeaseRequest.newBuilder())).thenApply(response -> null) : completedFuture(null);
  }

  /** Abandons the claim if it has not ended, without waiting. */
  @Override public void close() { abandon(); }

  /** A loader's own gRPC call may notice the deadline before the context does. */
  private static boolean hasEnded(Context context) { return context.isCancelled() || Nodes.timeLeft(context, 1) <= 0; }

  private boolean isCutShort() { return hasEnded(loaderContext) || Thread.currentThread().isInterrupted(); }

  /** Returns whether there is a lease to end. */
  private boolean end(Outcome outcome) {
    if (!isOpen.getAndSet(false)) return false;
    if (detached != null) caller.context.addListener(ended -> detached.cancel(ended.cancellationCause()), client.nodes.executor);
    if (localLoad != null) localLoad.end(outcome);
    return localLoad == null;
  }

  private CompletableFuture<ReleaseLeaseResponse> release(ReleaseLeaseRequest.Builder request) {
    return tell(CacheServiceGrpc.getReleaseLeaseMethod(), request.setKey(caller.key).setLeaseToken(token).build(), response -> completedFuture(released.complete(null)), error -> {
      Log.warn("release", "the lease of " + Log.quoted(caller.key) + " was not released: " + error.getMessage());
      if (request.getTagsCount() > 0) return release(request.clearTags()); // They may be what is refused.
      return completedFuture(released.complete(null));
    }, 0, client.nodes.executor);
  }

  private interface Refusal {
    CompletableFuture<?> handle(CacheServiceException error);
  }

  /** The result is null unless the node has responded. If none was reached, the call is repeated in the background. */
  private <Q, R> CompletableFuture<R> tell(
      MethodDescriptor<Q, R> method, Q request, Function<R, CompletableFuture<?>> onResponse, Refusal refusal, int repeats, Executor callbacks) {
    return client.nodes.call(method, Kind.PLAIN, client.nodes.timeout, request, callbacks).handle((response, error) -> {
      if (Nodes.isTransient(error) && repeats < 3) {
        client.nodes.unlessDone(released, (SECOND / 8) << 2 * repeats, () -> tell(method, request, onResponse, refusal, repeats + 1, callbacks));
        return completedFuture(response);
      }
      CompletableFuture<?> handled = error == null ? onResponse.apply(response)
          : Nodes.isTransient(error) ? completedFuture(released.complete(null)) : refusal.handle((CacheServiceException) error);
      return handled.thenApply(unused -> response);
    }).thenCompose(next -> next);
  }

  /** The caller waits for the node for at most half of its remaining time, and not at all during an outage. */
  private <R> CompletableFuture<R> awaited(CompletableFuture<R> call) {
    if (client.nodes.isDown()) return completedFuture(null);
    var result = new CompletableFuture<R>();
    call.whenComplete((response, error) -> result.complete(response));
    client.nodes.unlessDone(result, Nodes.timeLeft(caller.context, 2 * client.nodes.timeout) / 2, () -> result.complete(null));
    return result;
  }
}
