package cacheservice;

import static cacheservice.v1.GetOutcome.GET_OUTCOME_MISS;

import cacheservice.driver.v1.AwaitedLoad;
import cacheservice.driver.v1.GetResponse;
import io.grpc.Context;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Predicate;

/**
 * One call that loads the missing ones of many keys with one query. It never waits for another
 * caller's load while it holds a lease, because that caller may be waiting for it.
 */
final class ManyLoad<T, E extends Exception> {
  private final Loads loads;
  private final StoredClient client;
  private final ManyLoader<T, E> loader;
  private final int queryId = ThreadLocalRandom.current().nextInt(1, Integer.MAX_VALUE);

  /** All these are by the caller's key. */
  private final Map<String, Claiming<T>> open = new LinkedHashMap<>();

  private final Map<String, GetResponse> misses = new HashMap<>();
  private final Map<String, Claim<T>> claims = new LinkedHashMap<>();
  private final Map<String, T> values = new HashMap<>();

  /** Those in which the next query has a lease. */
  private final Set<String> namespaces = new HashSet<>();

  private final Set<String> origins = new HashSet<>();

  /** Whether other keys may have changed since they were read. */
  private boolean hasWaited;

  ManyLoad(Loads loads, List<String> keys, EntryOptions<T> options, ManyLoader<T, E> loader) {
    this.loads = loads;
    this.loader = loader;
    client = loads.client();
    for (var key : keys) {
      var claiming = loads.claiming(key, options, client.nodes.executor);
      var copy = client.copyForLoad(claiming.ownKey, claiming.options);
      claiming.requireNotRecursive();
      if (copy != null) {
        values.put(key, copy.value());
      } else {
        open.put(key, claiming);
      }
    }
  }

  /** Returns the values, among which null stands for an absence. */
  Map<String, T> run() throws E {
    try {
      while (!open.isEmpty()) {
        boolean responds = read(_ -> true);
        if (claims.isEmpty() && !open.isEmpty()) {
          awaitOne(responds);
        }
        if (claims.isEmpty()) {
          continue;
        }
        if (responds) {
          read(this::mayJoinQuery);
        }
        query(responds && claims.values().stream().anyMatch(Claim::hasLease));
      }
      return values;
    } finally {
      claims.values().forEach(Claim::abandon);
    }
  }

  /** Takes the values and leases that need no wait. Returns false in an outage. */
  private boolean read(Predicate<String> isWanted) {
    if (client.nodes.isDown()) {
      return false;
    }
    var keys =
        open.keySet().stream()
            .filter(key -> !open.get(key).options.isUnshared && isWanted.test(key))
            .toList();
    var reads = keys.stream().map(this::readOf).toList();
    var calls =
        KeyCall.beginAll(
            client.nodes, reads, Nodes.timeLeft(Context.current(), client.nodes.timeout));
    var undecodable = new LinkedHashMap<String, CompletableFuture<?>>();
    int taken = 0;
    try {
      Blocking.awaitInContext(
          CompletableFuture.allOf(calls.toArray(KeyCall[]::new)).exceptionally(_ -> null));
      boolean responds = calls.isEmpty();
      for (; taken < calls.size(); taken++) {
        var call = calls.get(taken);
        if (!call.isCompletedExceptionally()) {
          take(keys.get(taken), call.join().getGet(), undecodable);
        }
        responds |= !call.isCompletedExceptionally() || !Nodes.isTransient(call.exceptionNow());
      }
      if (!undecodable.isEmpty()) {
        undecodable.values().forEach(CompletableFuture::join);
        read(undecodable::containsKey);
      }
      return responds;
    } finally {
      calls.subList(taken, calls.size()).forEach(call -> call.thenAccept(call::unwanted));
    }
  }

  private Operation readOf(String key) {
    var read = open.get(key).request(client.nodes.router.topology());
    var lease = read.getLeaseBuilder().setVerifies(false).setQueryId(queryId);
    // The query has been counted already.
    if (!origins.isEmpty()) {
      lease
          .setJoinsQuery(namespaces.contains(StoredClient.namespaceOf(key)))
          .setUnbraked(origins.contains(originOf(key)));
    }
    return Operation.leased(
            read.setTicket(misses.getOrDefault(key, GetResponse.getDefaultInstance()).getTicket())
                .build())
        .as(Call.Kind.PLAIN);
  }

  private boolean mayJoinQuery(String key) {
    return origins.contains(originOf(key))
        && (hasWaited || misses.containsKey(key) && misses.get(key).getLoadFailure().getMayWait());
  }

  private String originOf(String key) {
    return Origins.of(client.nodes.router.topology(), key).getName();
  }

  private void take(
      String key, GetResponse response, Map<String, CompletableFuture<?>> undecodable) {
    var claiming = open.get(key);
    var found =
        Values.decodeOrMiss(
            claiming.key, response.getOutcome(), response.getValue(), claiming.options.codec);
    if (found != null && response.getLeaseToken().isEmpty()) {
      open.remove(key);
      values.put(key, found.value());
    } else if (!response.getLeaseToken().isEmpty()) {
      note(key, new Claim<>(claiming, found, new LeasedRead.Answer(response, false), null));
    } else if (misses.put(key, response) == null && response.getOutcome() != GET_OUTCOME_MISS) {
      undecodable.put(key, claiming.deleteUndecodable(response).exceptionally(_ -> null));
    }
  }

  /** Takes the first open key as a single call would, with its waits and errors. */
  private void awaitOne(boolean responds) {
    var key =
        open.keySet().stream()
            .min(Comparator.comparing(each -> open.get(each).options.isUnshared))
            .orElseThrow();
    var claiming = open.get(key);
    note(key, Blocking.await(responds ? claiming.start(null) : claiming.startWithoutNodes()));
    hasWaited = true;
  }

  private void note(String key, Claim<T> claim) {
    open.remove(key);
    if (!claim.mustLoad()) {
      values.put(key, claim.value());
      return;
    }
    claims.put(key, claim);
    if (claim.hasLease()) {
      namespaces.add(StoredClient.namespaceOf(key));
      origins.add(originOf(key));
    }
  }

  /** Loads the keys that are claimed, and those that will get no lease. */
  private void query(boolean hasLeases) throws E {
    var keys = new ArrayList<>(claims.keySet());
    var unclaimed =
        open.keySet().stream()
            .filter(key ->
                !hasLeases
                    || open.get(key).options.isUnshared
                    || misses.containsKey(key)
                        && misses.get(key).getAwaitedLoad() != AwaitedLoad.AWAITED_LOAD_UNSPECIFIED)
            .toList();
    keys.addAll(unclaimed);
    var held = new LinkedHashMap<>(claims);
    if (unclaimed.isEmpty() && held.values().stream().allMatch(Claim::refreshesInBackground)) {
      held.forEach((key, claim) -> values.put(key, claim.oldValue()));
      loads.inBackground(held.values(), () -> loads.scope().run(() -> refresh(keys, held)));
    } else {
      var loaded = load(keys, held);
      for (var key : keys) {
        values.put(key, loaded.get(key));
      }
      for (var key : unclaimed) {
        open.remove(key).count(loaded.get(key), null);
      }
    }
    claims.clear();
    namespaces.clear();
    origins.clear();
    hasWaited = false;
  }

  private void refresh(List<String> keys, Map<String, Claim<T>> held) {
    try {
      load(keys, held);
    } catch (Exception error) {
      throw new CompletionException(error);
    } finally {
      held.values().forEach(Claim::abandon);
    }
  }

  private Map<String, T> load(List<String> keys, Map<String, Claim<T>> held) throws E {
    var context = Claim.contextOfAll(List.copyOf(held.values()));
    var previous = context.attach();
    try {
      Map<String, T> loaded;
      try {
        loaded =
            client.nodes.tracing.trace(
                "load",
                () ->
                    Objects.requireNonNull(
                        loader.load(List.copyOf(keys)), "the loader has returned no map"));
      } catch (Exception error) {
        return oldValues(keys, held, error);
      }
      held.entrySet().stream()
          .map(each -> each.getValue().fill(loaded.get(each.getKey()), Call.DIRECT))
          .toList()
          .forEach(CompletableFuture::join);
      return loaded;
    } finally {
      context.detach(previous);
    }
  }

  /** Throws the loader's error unless an old value replaces it for every key. */
  private Map<String, T> oldValues(List<String> keys, Map<String, Claim<T>> held, Exception error)
      throws E {
    var fallbacks = new HashMap<String, CompletableFuture<Optional<Cached<T>>>>();
    held.forEach((key, claim) -> fallbacks.put(key, claim.fail(error)));
    var old = new HashMap<String, T>();
    fallbacks.forEach(
        (key, fallback) -> fallback.join().ifPresent(found -> old.put(key, found.value())));
    if (old.size() < keys.size()) {
      throw Loads.<E>thrown(error);
    }
    return old;
  }
}
