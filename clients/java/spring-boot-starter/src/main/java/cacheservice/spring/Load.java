package cacheservice.spring;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import cacheservice.CacheServiceException;
import cacheservice.CacheServiceException.*;
import cacheservice.Claim;
import cacheservice.EntryOptions;
import cacheservice.Reservation;
import cacheservice.Scope;
import cacheservice.Uncached;
import cacheservice.spring.reads.Reads;
import cacheservice.spring.reads.Sharing;
import io.grpc.Context;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import org.springframework.cache.Cache.ValueWrapper;
import org.springframework.core.ResolvableType;

/** One call that gets a cached value, or else runs its method while the other callers of the key wait. */
final class Load {
  /** How long a thread waits for a future that it has begun itself. It may be the one that has to complete it. */
  private static final long OWN_FUTURE_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** Stands for the value of a key that waits for the end of a transaction. */
  private record Reserved(long version) {}

  /**
   * @param key the application's
   * @param stored null if the key lacks a tenant
   * @param arguments those of the method, or null if they are not known
   */
  record Call(Scope scope, Object key, String stored, ResolvableType type, Predicate<Object> cacheIf, Object[] arguments) {}

  private final CacheserviceCache cache;
  private final Call call;
  private final String key;
  private final Transaction transaction;
  private final EntryOptions<Object> options;
  private final boolean isShared;
  private volatile boolean hasRun;

  /** {@code transaction} is null outside of one. */
  static Load of(CacheserviceCache cache, Call call, Transaction transaction) {
    if (call.stored() == null) return unshared(cache, call, Uncached.NO_TENANT);
    if (cache.isChanged(call.stored(), transaction)) return unshared(cache, call, Uncached.TRANSACTION);
    return cache.isOutdated(call.stored()) ? unshared(cache, call, null) : new Load(cache, call, transaction, true, null);
  }

  /** It neither reads nor writes the key, but needs a permit like any other. Without a reason, it is not counted. */
  static Load unshared(CacheserviceCache cache, Call call, Uncached reason) {
    return new Load(cache, call, null, false, reason);
  }

  private Load(CacheserviceCache cache, Call call, Transaction transaction, boolean isShared, Uncached whyNot) {
    this.cache = cache;
    this.call = call;
    this.transaction = transaction;
    this.isShared = isShared;
    key = call.stored() != null ? call.stored() : cache.spellForReport(call.scope(), call.key());
    var shared =
        cache.options(cache.codecFor(call.type()))
            .unless(
                value -> {
                  boolean isKept = call.cacheIf().test(value);
                  if (isKept) cache.puts.increment();
                  return !isKept;
                });
    options = isShared ? shared : shared.unshared(whyNot);
  }

  /** Throws the method's own exception, or the client's if the load is refused. */
  Object get(Callable<?> method) throws Exception {
    Object value = get(method, firstOptions());
    if (!(value instanceof Reserved reserved)) return value;
    ValueWrapper own = ownValue(reserved);
    if (own != null) return own.get();
    return get(method, optionsBesideReservation());
  }

  private Object get(Callable<?> method, EntryOptions<Object> options) throws Exception {
    try {
      return count(cache.client.getOrLoad(key, options, () -> admit(() -> completedFuture(run(method))).join()));
    } catch (CacheServiceException error) {
      if (!bypasses(error)) throw error;
      return run(method);
    }
  }

  /** If the caller can wait, this returns only when the value is there, or the method has returned its future. */
  CompletableFuture<Object> getAsync(Caller caller, Callable<CompletableFuture<Object>> method) {
    return new Async(caller, method).start();
  }

  private EntryOptions<Object> firstOptions() {
    return transaction == null ? options : options.ifReserved(Reserved::new);
  }

  /** Transactions that can only store at their commits would replace each other's reservations, and none would be left. */
  private EntryOptions<Object> optionsBesideReservation() {
    return transaction.describe(Reads.possible()).sharing() == Sharing.AT_ONCE ? options : options.unshared(Uncached.TRANSACTION);
  }

  private <T> T run(Callable<T> method) throws Exception {
    hasRun = true;
    cache.misses.increment();
    return method.call();
  }

  private Object count(Object value) {
    if (!hasRun && !(value instanceof Reserved)) cache.hits.increment();
    return value;
  }

  /** Returns what this transaction has loaded before, if the reservation is its own, or else null. */
  private ValueWrapper ownValue(Reserved reserved) {
    ValueWrapper own = transaction.loaded(key, reserved.version(), options.codec());
    if (own != null) cache.hits.increment();
    return own;
  }

  /** Runs the method, and ends the lease without its value if that may contain uncommitted changes. */
  private CompletableFuture<Object> admit(Callable<CompletableFuture<Object>> method) throws Exception {
    if (!isShared) return method.call();
    Reads reads = Reads.begin(call.arguments());
    CompletableFuture<Object> loading;
    try {
      loading = method.call();
    } finally {
      reads.end();
    }
    if (loading.isCompletedExceptionally()) return loading;
    if (transaction != null) transaction.describe(reads);
    Claim<?> claim = Claim.current().orElseThrow();
    claim.readSince(reads.since());
    if (reads.sharing() == Sharing.AT_ONCE) return loading;
    return loading.thenCompose(value -> hold(claim, value, reads).thenApply(unused -> value));
  }

  private CompletableFuture<Void> hold(Claim<?> claim, Object value, Reads reads) {
    byte[] bytes;
    try {
      if (!call.cacheIf().test(value)) return claim.skip(value, Uncached.DECLINED);
      if (!CacheserviceCache.mayStore(reads, transaction)) return claim.skip(value, Uncached.TRANSACTION);
      bytes = cache.encode(value, call.type());
    } catch (Exception error) {
      cache.warn("could not store a value", error);
      return claim.skip(value, Uncached.UNSTORABLE);
    }
    return claim.reserve(value).thenAccept(reservation -> {
      if (reservation != Reservation.LOST) cache.hold(key, bytes, reservation, transaction, reads);
    });
  }

  /** Returns whether the cache cannot serve this call, although it has no objection to a load. */
  private boolean bypasses(Throwable error) {
    if (hasRun || !(error instanceof CacheServiceException) || error instanceof Cancelled) return false;
    if (error instanceof LoadFailed || error instanceof DeadlineExceeded || error instanceof Overloaded) return false;
    // Spring allows a cached method to call another one with the same cache and key.
    if (error instanceof RecursiveLoad) return true;
    cache.warn("is bypassed", error);
    cache.client.countUncached(key, Uncached.UNSTORABLE);
    return true;
  }

  /** The client answers in its own threads. These hand each step of the application's back to a caller that waits. */
  private final class Async {
    private final Caller caller;
    private final Callable<CompletableFuture<Object>> method;
    private final Context context = Context.current();
    private final CompletableFuture<Object> result = new CompletableFuture<>();
    /** The caller runs a step by completing its turn. Null if it does not wait. */
    private final BlockingQueue<CompletableFuture<Void>> turns;
    private volatile boolean hasLeft;

    Async(Caller caller, Callable<CompletableFuture<Object>> method) {
      this.caller = caller;
      this.method = method;
      turns = caller.waits() ? new LinkedBlockingQueue<>() : null;
    }

    CompletableFuture<Object> start() {
      get(firstOptions())
          .thenCompose(value -> value instanceof Reserved reserved ? step(context, () -> reserved(reserved)) : completedFuture(value))
          .whenComplete((value, error) -> context.run(() -> {
            if (error == null) result.complete(value);
            else result.completeExceptionally(CacheserviceCache.unwrap(error));
          }));
      return turns == null || serve() ? caller.follow(result) : call(context, () -> run(method));
    }

    private CompletableFuture<Object> get(EntryOptions<Object> options) {
      var loading = cache.client.getOrLoadAsync(key, options, () -> step(Context.current(), () -> admit(this::begin)));
      result.whenComplete((value, error) -> loading.cancel(false));
      return loading
          .thenApply(Load.this::count)
          .exceptionallyCompose(error -> bypasses(CacheserviceCache.unwrap(error)) ? step(context, this::begin) : loading);
    }

    private CompletableFuture<Object> reserved(Reserved reserved) throws Exception {
      ValueWrapper own = ownValue(reserved);
      if (own != null) return completedFuture(own.get());
      return get(optionsBesideReservation());
    }

    /** After a future that is complete, the caller stays until it is stored, so that what it chains runs in its thread. */
    private CompletableFuture<Object> begin() throws Exception {
      CompletableFuture<Object> loading = run(method);
      if (loading == null) throw new NullPointerException("the method has returned no future");
      if (turns != null && !loading.isDone()) {
        hasLeft = true;
        Thread thread = Thread.currentThread();
        cache.openFutures.put(key, thread);
        loading.whenComplete((value, error) -> cache.openFutures.remove(key, thread));
      }
      return loading;
    }

    private CompletableFuture<Object> step(Context context, Callable<CompletableFuture<Object>> step) {
      if (turns == null) return call(context, step);
      var turn = new CompletableFuture<Void>();
      var outcome = turn.thenCompose(unused -> call(context, step));
      turns.add(turn);
      if (hasLeft && turns.remove(turn)) turn.cancel(false);
      return outcome;
    }

    private CompletableFuture<Object> call(Context context, Callable<CompletableFuture<Object>> step) {
      try {
        return context.call(() -> caller.call(step));
      } catch (Exception error) {
        return failedFuture(error);
      }
    }

    /** Runs the steps. Returns false if the caller has given up the wait for a future of its own. */
    private boolean serve() {
      boolean hasOwnFuture = cache.openFutures.get(key) == Thread.currentThread();
      result.whenComplete((value, error) -> turns.add(completedFuture(null)));
      try {
        while (!result.isDone() && !hasLeft) {
          var turn = hasOwnFuture && !hasRun ? turns.poll(OWN_FUTURE_NANOS, TimeUnit.NANOSECONDS) : turns.take();
          if (turn != null) turn.complete(null);
          else if (result.cancel(false)) return false;
        }
      } catch (InterruptedException error) {
        Thread.currentThread().interrupt();
        result.completeExceptionally(new Cancelled("the thread was interrupted"));
      } finally {
        hasLeft = true;
        for (CompletableFuture<Void> turn; (turn = turns.poll()) != null; ) turn.cancel(false);
      }
      return true;
    }
  }
}
