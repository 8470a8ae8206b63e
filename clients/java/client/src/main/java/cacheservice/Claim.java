package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.ErrorKind.ERROR_KIND_ANSWER;
import static cacheservice.v1.ErrorKind.ERROR_KIND_OTHER;
import static cacheservice.v1.ErrorKind.ERROR_KIND_OUTAGE;
import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.LocalLoads.Outcome;
import cacheservice.driver.v1.DeleteCause;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.HeldLease;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.ReleaseLeaseRequest;
import cacheservice.driver.v1.ReleaseLeaseResponse;
import cacheservice.driver.v1.SetRequest;
import cacheservice.driver.v1.Verification;
import cacheservice.v1.SetOutcome;
import com.dynatrace.hash4j.hashing.Hashing;
import com.google.protobuf.ByteString;
import io.grpc.Context;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * A cached value, or the duty to load it while other callers wait. If {@link #mustLoad}, end the
 * claim with {@link #fill}, {@link #reserve}, {@link #fail}, {@link #skip} or {@link #abandon},
 * from any thread. Only the first of these has an effect. They work even if the thread is
 * interrupted or the caller's gRPC context is cancelled, and their futures never fail. Until then,
 * the claim renews its lease and its permit, for at most an hour.
 */
public final class Claim<T> implements AutoCloseable {
  private static final Context.Key<Claim<?>> CURRENT = Context.key("cacheservice-claim");

  /** A node frees the permit so long after the last renewal, as when the process has ended. */
  private static final int PERMIT_MS = 2_500;

  private static final long FIRST_RENEWAL = 250 * MS;
  private static final long MAX_LOAD = 3_600 * SECOND;

  /** Complete when the node knows of the lease's end, or will not be told. */
  final CompletableFuture<Void> released = new CompletableFuture<>();

  private final Claiming<T> caller;
  private final StoredClient client;
  private final Cached<T> found;
  private final GetResponse granted;
  private final ByteString token;
  private final boolean hasWaited;
  private final LocalLoads.Load localLoad;

  /** Null unless the load may outlast its caller. See {@link LateLoads}. */
  private final Context.CancellableContext detached;

  private final AtomicBoolean isOpen = new AtomicBoolean();
  private final long start = System.nanoTime();
  private final AtomicReference<ReadTime> earliestRead = new AtomicReference<>();

  /** How long the loader has waited for other loads. */
  private final AtomicLong waited = new AtomicLong();

  /** The caller's, unless the load runs in the background, or has got the detached one. */
  private volatile Context loaderContext;

  /** The claims whose keys one query loads, if this is the first of them. */
  private volatile List<? extends Claim<?>> query = List.of(this);

  /** Whether a verification has shown that the cached value is stale. */
  private volatile boolean isRefuted;

  Claim(Claiming<T> caller, Cached<T> found, LeasedRead.Answer answer, LocalLoads.Load localLoad) {
    this.caller = caller;
    this.found = found;
    this.localLoad = localLoad;
    client = caller.client;
    granted = answer.response();
    token = granted.getLeaseToken();
    hasWaited = answer.hasWaited();
    isOpen.set(mustLoad());
    loaderContext =
        caller.options.isInBackground && mustLoad() ? backgroundContext() : caller.context;
    boolean detaches =
        mustLoad()
            && Nodes.timeLeft(loaderContext, caller.lease()) < caller.lease()
            && client.lateLoads.areRecent(caller.key);
    detached = detaches ? client.nodes.detached(caller.context, caller.lease()) : null;
    if (token.isEmpty()) {
      return;
    }
    client.leases.add(this);
    released.thenRun(() -> client.leases.remove(this));
    // The lease may be as old as its request, and a JVM that is cold or pauses gets here late.
    scheduleRenewal(FIRST_RENEWAL - (start - caller.askedAt));
  }

  /** A load without a lease stores nothing, so it is stopped when no caller waits for it. */
  private Context backgroundContext() {
    if (localLoad == null) {
      return caller.context.fork();
    }
    var context = caller.context.fork().withCancellation();
    localLoad.unwanted.thenRun(() -> {
      if (isOpen.get()) {
        context.cancel(null);
      }
    });
    return context;
  }

  /** No renewal waits for an earlier one, so a short lease survives the loss of the first. */
  private void scheduleRenewal(long pause) {
    long longest =
        hasLease() ? Math.clamp(granted.getLeaseMs() * MS / 3, MS, 750 * MS) : 60 * SECOND;
    client.nodes.schedule(
        released,
        Math.clamp(pause, 0, longest),
        () -> {
          if (System.nanoTime() - start > MAX_LOAD) {
            released.complete(null);
          }
          if (!isOpen.get()) {
            return;
          }
          var lease =
              HeldLease.newBuilder().setKey(caller.key).setLeaseToken(token).setPermitMs(PERMIT_MS);
          if (hasLease()) {
            client.nodes.call(
                Operation.upkeep(caller.key, KeyOperation.newBuilder().setRenew(lease)));
          }
          scheduleRenewal(Math.max(FIRST_RENEWAL, System.nanoTime() - start));
        });
  }

  /** The claim whose loader is running in the current gRPC context. */
  public static Optional<Claim<?>> current() {
    return Optional.ofNullable(CURRENT.get());
  }

  /**
   * The open claims of a client whose loaders are running in the context. Null stands for any
   * client.
   */
  static List<Claim<?>> enclosing(StoredClient client, Context context) {
    var innermost = CURRENT.get(context);
    if (innermost == null) {
      return List.of();
    }
    return innermost
        .withEnclosing()
        .filter(claim -> (client == null || claim.client == client) && claim.isOpen.get())
        .toList();
  }

  private Stream<Claim<?>> withEnclosing() {
    return Stream.<Claim<?>>iterate(
            this, Objects::nonNull, claim -> CURRENT.get(claim.caller.context))
        .flatMap(claim -> claim.query.stream());
  }

  /** Whether a loader of any client is running in the context. */
  static boolean isLoading(Context context) {
    return !enclosing(null, context).isEmpty();
  }

  String key() {
    return caller.key;
  }

  void addWait(long time) {
    waited.addAndGet(time);
  }

  /** Whether the caller has to run its loader, and then end this claim. */
  public boolean mustLoad() {
    return !token.isEmpty() || localLoad != null;
  }

  boolean hasLease() {
    return !token.isEmpty() && !token.equals(LeasedRead.STORES_NOTHING);
  }

  /** Whether the value is that of another caller's load, for which this one has waited. */
  public boolean hasWaited() {
    return hasWaited;
  }

  /** Whether the load is to replace an entry that has expired or soon will, or to verify one. */
  public boolean refreshes() {
    return mustLoad() && found != null;
  }

  boolean refreshesInBackground() {
    return refreshes() && caller.options.isInBackground;
  }

  /**
   * The cached value, which is null if the row does not exist. It is an error to ask if {@link
   * #mustLoad}.
   */
  public T value() {
    if (mustLoad()) {
      throw new IllegalStateException(Log.quoted(caller.key) + " has to be loaded");
    }
    return found.value();
  }

  T oldValue() {
    return found.value();
  }

  /**
   * What the caller gets after {@link #fill}. A verification changes no answer unless the entry is
   * stale.
   */
  T resultOf(T loaded) {
    return granted.getVerify() && !isRefuted ? found.value() : loaded;
  }

  /** Whether to query the primary database, because its replicas may still have the old row. */
  public boolean isRecentlyChanged() {
    return granted.getRecentlyChanged();
  }

  /**
   * The caller's context, marked as this claim's. Run the loader in it, so that its own loads count
   * as nested. While the namespace's loads outlast their callers' deadlines, it ends with the lease
   * instead of the caller.
   */
  public Context context() {
    if (detached != null) {
      loaderContext = detached;
    }
    return loaderContext.withValue(CURRENT, this);
  }

  /** The context of a query that loads the keys of all these claims. */
  static Context contextOfAll(List<? extends Claim<?>> claims) {
    Claim<?> first = claims.getFirst();
    first.query = claims;
    var context = first.context();
    for (Claim<?> claim : claims) {
      claim.loaderContext = first.loaderContext;
    }
    return context;
  }

  /**
   * Says that the value may show rows from before this claim, as after a snapshot. It is then
   * stored or shared only if its key has not changed since. That also holds for the enclosing
   * loaders.
   */
  public void readSince(ReadTime time) {
    withEnclosing().forEach(claim -> claim.earliestRead.accumulateAndGet(time, ReadTime::earlier));
  }

  /**
   * Stores the loaded value, or null for a row that does not exist, unless the key has changed
   * meanwhile. If the {@link #context} has ended, the loader may have been cut short, and the claim
   * is abandoned instead.
   */
  public CompletableFuture<Void> fill(T value) {
    return fill(value, client.nodes.executor);
  }

  CompletableFuture<Void> fill(T value, Executor callbacks) {
    if (caller.context.getDeadline() != null && hasEnded(caller.context)) {
      client.lateLoads.note(caller.key);
    }
    if (isCutShort()) {
      if (isOpen.get() && localLoad == null) {
        count(value, Uncached.LOST_LEASE);
      }
      return abandon();
    }
    SetRequest.Builder entry;
    try {
      if (!isOpen.get() || caller.options.isUnshared || caller.options.unless.test(value)) {
        return skip(value, Uncached.DECLINED);
      }
      entry = caller.options.request(caller.key, value, client.compressAbove);
    } catch (RuntimeException | Error error) {
      Log.warn("unencodable", Log.quoted(caller.key) + " is not cached: " + error);
      return skip(value, Uncached.UNSTORABLE);
    }
    var sent = agedToken();
    // Older reads prove nothing about the entry.
    if (granted.getVerify()) {
      return sent.equals(token) ? verify(entry) : abandon();
    }
    if (isOpen.get() && caller.isCrowdedOut) {
      count(value, Uncached.LOST_LEASE);
    }
    // Without a node, nobody can tell whether older reads are still true.
    if (!end(new Outcome(sent.equals(token) ? entry.build() : null, null, true))) {
      return completedFuture(null);
    }
    return store(entry.setLeaseToken(sent).build(), value, callbacks).thenApply(_ -> null);
  }

  /** Follows "Verification" in clients/conformance/PROTOCOL.md. */
  private CompletableFuture<Void> verify(SetRequest.Builder loaded) {
    boolean isEqual =
        loaded.getAbsent() || found.value() == null
            ? loaded.getAbsent() == (found.value() == null)
            : Values.areEqual(granted.getValue(), loaded.getValue(), caller.options.codec);
    var verification = Verification.newBuilder().setDiffers(!isEqual);
    if (!isEqual && !loaded.getAbsent()) {
      verification.setDigest(Hashing.xxh3_64().hashBytesToLong(loaded.getValue().toByteArray()));
    }
    if (!end(Outcome.NONE)) {
      return completedFuture(null);
    }
    return awaited(
            release(ReleaseLeaseRequest.newBuilder().setVerification(verification))
                .thenCompose(result -> {
                  var verdict = result.getRelease();
                  if (verdict.getStaleVersion() == 0) {
                    return completedFuture(result);
                  }
                  isRefuted = true;
                  Log.warn(
                      "stale",
                      "the cached value of "
                          + Log.quoted(caller.key)
                          + " is stale, and was written "
                          + verdict.getStaleAgeSeconds()
                          + " s ago");
                  return client.discard(
                      caller.key,
                      verdict.getStaleVersion(),
                      DeleteCause.DELETE_CAUSE_FOUND_STALE,
                      client.nodes.timeout);
                }))
        .thenApply(_ -> null);
  }

  /**
   * Reports a value that may only be stored later. The lease ends, and one of the waiting callers
   * loads next.
   */
  public CompletableFuture<Reservation> reserve(Object value) {
    if (localLoad != null || caller.options.isUnshared || granted.getVerify() || isCutShort()) {
      return skip(value, Uncached.TRANSACTION).thenApply(_ -> Reservation.LOST);
    }
    if (!end(Outcome.NONE)) {
      return completedFuture(Reservation.LOST);
    }
    var request = Reservation.placeholder(caller.key).setLeaseToken(agedToken()).build();
    return store(request, value, client.nodes.executor)
        .thenApply(result -> Reservation.of(client, caller.scope, caller.key, result.getSet()));
  }

  /**
   * Reports a value that is not to be cached, so that the waiting callers load side by side. Unless
   * it is null, the call is counted.
   */
  public CompletableFuture<Void> skip(Object value, Uncached reason) {
    if (granted.getVerify()) {
      return abandon();
    }
    if (isOpen.get()) {
      count(value, reason);
    }
    if (!end(new Outcome(null, null, true))) {
      return completedFuture(null);
    }
    return awaited(
            release(
                ReleaseLeaseRequest.newBuilder()
                    .setNotCacheable("the client has not stored the value: " + reason.label())))
        .thenApply(_ -> null);
  }

  private ByteString agedToken() {
    var time = earliestRead.get();
    return time == null ? token : time.appendAge(token, start);
  }

  private CompletableFuture<KeyResult> store(SetRequest entry, Object value, Executor callbacks) {
    boolean isValue = entry.getAbsent() || !caller.options.isCollection;
    return awaited(
        tell(
            isValue ? Operation.of(entry) : CacheCollection.Contents.operation(entry),
            result -> {
              boolean isStored =
                  isValue
                      ? result.getSet().getOutcome() == SetOutcome.SET_OUTCOME_STORED
                      : CacheCollection.Contents.isStored(result.getCollection());
              if (!isStored) {
                count(
                    value,
                    entry.getLeaseToken().equals(token) ? Uncached.LOST_LEASE : Uncached.OLD_READS);
              } else if (!entry.getValue().equals(Reservation.PLACEHOLDER)) {
                client.uncached.stored(caller.key);
              }
            },
            error -> {
              Log.warn("refused", Log.quoted(caller.key) + " is not cached: " + error.getMessage());
              count(value, Uncached.UNSTORABLE);
              return release(
                  ReleaseLeaseRequest.newBuilder()
                      .setNotCacheable("the value was refused: " + error.reason())
                      .setTooLarge(error.isTooLarge()));
            },
            0,
            callbacks));
  }

  private void count(Object value, Uncached reason) {
    if (!granted.getVerify()) {
      caller.count(value, reason);
    }
  }

  /**
   * Reports the loader's error. The result is the entry to return in its place, if there is one.
   */
  public CompletableFuture<Optional<Cached<T>>> fail(Throwable thrown) {
    var error = Nodes.unwrapped(thrown);
    var kind = client.errorKinds.of(error);
    var verified = granted.getVerify() ? Optional.of(found) : Optional.<Cached<T>>empty();
    boolean isStopped =
        isCutShort()
            || error instanceof InterruptedException
            || error instanceof CancellationException;
    if (isStopped && kind != ERROR_KIND_ANSWER) {
      return abandon().thenApply(_ -> verified);
    }
    boolean isSlow =
        kind != ERROR_KIND_ANSWER && System.nanoTime() - start - waited.get() >= SECOND / 2;
    if (!end(new Outcome(null, isSlow ? kind : null, true))) {
      return completedFuture(verified);
    }
    var text = error.toString();
    var request =
        ReleaseLeaseRequest.newBuilder()
            .setError(text.substring(0, Math.min(text.length(), 1_024)))
            .setErrorKind(kind);
    return awaited(release(request.addAllTags(caller.options.tags)))
        .thenApply(result -> {
          var old =
              verified.or(() ->
                  fallbackIn(result.getRelease())
                      .filter(each ->
                          kind == ERROR_KIND_OUTAGE
                              || kind == ERROR_KIND_OTHER && !each.isStale()));
          if (old.isPresent()) {
            Log.warn(
                "fallback",
                "the cached value of " + Log.quoted(caller.key) + " is served in place of " + text);
          }
          return old;
        });
  }

  private Optional<Cached<T>> fallbackIn(ReleaseLeaseResponse response) {
    var fallback = response.getFallback();
    return Optional.ofNullable(
            Values.decodeOrMiss(
                caller.key, fallback.getOutcome(), fallback.getValue(), caller.options.codec))
        .or(() -> Optional.ofNullable(found));
  }

  /** Passes the duty on to the next caller. */
  public CompletableFuture<Void> abandon() {
    return end(Outcome.NONE)
        ? awaited(release(ReleaseLeaseRequest.newBuilder())).thenApply(_ -> null)
        : completedFuture(null);
  }

  /** Abandons the claim if it has not ended, without waiting. */
  @Override
  public void close() {
    abandon();
  }

  /** The caller no longer waits for its load. */
  void leave() {
    if (localLoad != null) {
      localLoad.leave();
    }
  }

  /** A loader's own gRPC call may notice the deadline before the context does. */
  private static boolean hasEnded(Context context) {
    return context.isCancelled() || Nodes.timeLeft(context, 1) <= 0;
  }

  private boolean isCutShort() {
    return hasEnded(loaderContext) || Thread.currentThread().isInterrupted();
  }

  /** Returns whether there is a lease to end. */
  private boolean end(Outcome outcome) {
    if (!isOpen.getAndSet(false)) {
      return false;
    }
    if (detached != null) {
      caller.context.addListener(
          ended -> detached.cancel(ended.cancellationCause()), client.nodes.executor);
    }
    if (localLoad != null) {
      localLoad.end(outcome);
    }
    return localLoad == null;
  }

  private CompletableFuture<KeyResult> release(ReleaseLeaseRequest.Builder request) {
    request
        .setKey(caller.key)
        .setLeaseToken(token)
        .setWaitedMs(Math.clamp(Math.ceilDiv(waited.get(), MS), 0, Integer.MAX_VALUE));
    return tell(
        Operation.of(request.build()),
        _ -> {},
        error -> {
          Log.warn(
              "release",
              "the lease of "
                  + Log.quoted(caller.key)
                  + " was not released: "
                  + error.getMessage());
          if (request.getTagsCount() > 0) {
            return release(request.clearTags());
          } // They may be what is refused.
          return completedFuture(released.complete(null));
        },
        0,
        client.nodes.executor);
  }

  /**
   * The result is empty unless the node has responded. If none was reached, the call is repeated in
   * the background.
   */
  private CompletableFuture<KeyResult> tell(
      Operation operation,
      Consumer<KeyResult> onResponse,
      Function<CacheServiceException, CompletableFuture<?>> onRefusal,
      int repeats,
      Executor callbacks) {
    return client
        .nodes
        .call(operation, client.nodes.timeout, callbacks)
        .handle((result, error) -> {
          if (error == null) {
            onResponse.accept(result);
          } else if (!Nodes.isTransient(error)) {
            return onRefusal
                .apply((CacheServiceException) error)
                .thenApply(_ -> KeyResult.getDefaultInstance());
          }
          if (error == null || repeats == 3) {
            released.complete(null);
          } else {
            client.nodes.unlessDone(
                released,
                (SECOND / 8) << 2 * repeats,
                () -> tell(operation, onResponse, onRefusal, repeats + 1, client.nodes.executor));
          }
          return completedFuture(error == null ? result : KeyResult.getDefaultInstance());
        })
        .thenCompose(next -> next);
  }

  /**
   * The caller waits for the node for at most half of its remaining time, and not at all during an
   * outage.
   */
  private CompletableFuture<KeyResult> awaited(CompletableFuture<KeyResult> call) {
    var none = KeyResult.getDefaultInstance();
    if (client.nodes.isDown()) {
      return completedFuture(none);
    }
    var result = new CompletableFuture<KeyResult>();
    call.whenComplete((response, error) -> result.complete(error == null ? response : none));
    client.nodes.unlessDone(
        result,
        Nodes.timeLeft(caller.context, 2 * client.nodes.timeout) / 2,
        () -> result.complete(none));
    return result;
  }
}
