package cacheservice;

import static cacheservice.Nodes.MS;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.driver.v1.KeyResult;
import io.grpc.Context;
import java.util.Collection;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeoutException;

/** Runs the application's loaders for one tenant. Keys and tags are as the caller names them. */
record Loads(StoredClient client, Scope scope) {
  /** A caller waits so long for a hit, before it sets up all that a longer wait needs. */
  private static final long QUICK = 50 * MS;

  <T, E extends Exception> T getOrLoad(String key, EntryOptions<T> given, ValueLoader<T, E> loader)
      throws E {
    var options = inScope(key, given);
    if (options.isInBackground) {
      try {
        return Blocking.awaitInContext(
            getOrLoadAsync(key, given, () -> completedFuture(loader.load())));
      } catch (CompletionException error) {
        throw Loads.<E>thrown(error.getCause());
      }
    }
    var stored = stored(key);
    var copy = client.copyForLoad(stored, options);
    if (copy != null) {
      return copy.value();
    }
    var first = readAtOnce(stored, options);
    var hit = first == null ? null : quickHit(stored, first, options);
    if (hit != null) {
      return hit.value();
    }
    var claim =
        client.await(thread -> new Claiming<>(client, stored, options, scope, thread).start(first));
    return claim.mustLoad() ? load(claim, loader) : claim.value();
  }

  /** Returns null if the call needs more than a read to begin. */
  private CompletableFuture<KeyResult> readAtOnce(String key, EntryOptions<?> options) {
    var context = Context.current();
    if (options.isUnshared
        || client.nodes.isDown()
        || client.nodes.holder.covers(key)
        || Claim.isLoading(context)
        || context.isCancelled()) {
      return null;
    }
    return client.nodes.call(
        Operation.leased(options.leasedRead(key).build()),
        Nodes.timeLeft(context, options.maxWait(client)),
        Call.DIRECT);
  }

  private static <T> Cached<T> quickHit(
      String key, CompletableFuture<KeyResult> read, EntryOptions<T> options) {
    try {
      var found = read.get(Nodes.timeLeft(Context.current(), QUICK), NANOSECONDS).getGet();
      return found.getLeaseToken().isEmpty() && !options.isCollection
          ? Values.decode(key, found.getOutcome(), found.getValue(), options.codec)
          : null;
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      return null;
    } catch (ExecutionException | TimeoutException | UndecodableValue handledLater) {
      return null;
    }
  }

  private <T, E extends Exception> T load(Claim<T> claim, ValueLoader<T, E> loader) throws E {
    var context = claim.context();
    var previous = context.attach();
    try (claim) {
      T value;
      try {
        value = client.nodes.tracing.trace("load", loader);
      } catch (Exception error) {
        var old = claim.fail(error).join();
        if (old.isEmpty()) {
          throw error;
        }
        return old.get().value();
      }
      client.join(thread -> claim.fill(value, thread));
      return claim.resultOf(value);
    } finally {
      context.detach(previous);
    }
  }

  <T> CompletableFuture<T> getOrLoadAsync(
      String key, EntryOptions<T> given, Callable<? extends CompletionStage<T>> loader) {
    var copy = client.copyForLoad(stored(key), inScope(key, given));
    if (copy != null) {
      return completedFuture(copy.value());
    }
    var threads = client.nodes.tracing.following(client.nodes.executor);
    var claimed = claim(key, given, threads);
    var result =
        scope.inContext(
            claimed.thenComposeAsync(
                claim -> {
                  if (!claim.mustLoad()) {
                    return completedFuture(claim.value());
                  }
                  if (!claim.refreshesInBackground()) {
                    return loadAsync(key, claim, loader);
                  }
                  inBackground(List.of(claim), () -> loadAsync(key, claim, loader).join());
                  return completedFuture(claim.oldValue());
                },
                threads));
    result.whenComplete((_, _) -> {
      claimed.cancel(false);
      claimed.thenAccept(Claim::leave);
    });
    return result;
  }

  private <T> CompletableFuture<T> loadAsync(
      String key, Claim<T> claim, Callable<? extends CompletionStage<T>> loader) {
    var loaded = new CompletableFuture<T>();
    claim
        .context()
        .run(() ->
            scope.run(() ->
                client.nodes.tracing.traceAsync(
                    "load",
                    () -> {
                      try {
                        if (!scope.isShared(key)) {
                          scope.requireCurrent();
                        }
                        Objects.requireNonNull(loader.call(), "the loader has returned no future")
                            .whenComplete((value, error) -> {
                              if (error == null) {
                                loaded.complete(value);
                              } else {
                                loaded.completeExceptionally(error);
                              }
                            });
                      } catch (Throwable error) {
                        loaded.completeExceptionally(error);
                      }
                      return loaded;
                    })));
    return loaded
        .handle((value, error) ->
            error == null
                ? claim.fill(value).thenApply(_ -> claim.resultOf(value))
                : claim
                    .fail(error)
                    .thenCompose(old ->
                        old.isPresent()
                            ? completedFuture(old.get().value())
                            : CompletableFuture.<T>failedFuture(error)))
        .thenCompose(next -> next);
  }

  /**
   * No caller waits for these loads, so without a limit a slow origin would get ever more of them.
   */
  void inBackground(Collection<? extends Claim<?>> claims, Runnable refresh) {
    if (!client.refreshes.tryAcquire()) {
      claims.forEach(Claim::abandon);
      return;
    }
    client
        .nodes
        .tracing
        .following(client.nodes.executor)
        .execute(() -> {
          try {
            refresh.run();
          } catch (RuntimeException error) {
            Log.warn(
                "refresh", "a refresh in the background has failed: " + Nodes.unwrapped(error));
          } finally {
            client.refreshes.release();
          }
        });
  }

  <T> CompletableFuture<Claim<T>> claim(String key, EntryOptions<T> options, Executor callbacks) {
    return claiming(key, options, callbacks).start(null);
  }

  <T> Claiming<T> claiming(String key, EntryOptions<T> options, Executor callbacks) {
    return new Claiming<>(client, stored(key), inScope(key, options), scope, callbacks);
  }

  /** A key without a tenant keeps its name, and its load is unshared. */
  private String stored(String key) {
    return scope.has(key) ? scope.key(key) : key;
  }

  private <T> EntryOptions<T> inScope(String key, EntryOptions<T> options) {
    if (options.isInBackground && !scope.canFollow()) {
      options = options.inCallersThread();
    }
    if (!scope.has(key)) {
      return options.tags().unshared(Uncached.NO_TENANT);
    }
    options = scope.options(key, options);
    return !options.isUnshared && KeyTemplates.isContested(scope.key(key))
        ? options.unshared(Uncached.OTHER_TEMPLATE)
        : options;
  }

  /** Throws the loader's own error, whatever its type. */
  @SuppressWarnings("unchecked")
  static <E extends Throwable> E thrown(Throwable error) throws E {
    throw (E) error;
  }
}
