package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.ErrorKind.ERROR_KIND_OTHER;
import static cacheservice.v1.GetOutcome.GET_OUTCOME_ABSENT;
import static cacheservice.v1.GetOutcome.GET_OUTCOME_HIT;
import static cacheservice.v1.GetOutcome.GET_OUTCOME_MISS;
import static cacheservice.v1.GetOutcome.GET_OUTCOME_STALE;
import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.Cancelled;
import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.Internal;
import cacheservice.CacheServiceException.LoadFailed;
import cacheservice.CacheServiceException.OriginBusy;
import cacheservice.CacheServiceException.Overloaded;
import cacheservice.CacheServiceException.RecursiveLoad;
import cacheservice.CacheServiceException.ResourceExhausted;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.CacheServiceException.WrongKind;
import cacheservice.LeasedRead.Answer;
import cacheservice.LocalLoads.Outcome;
import cacheservice.driver.v1.AwaitedLoad;
import cacheservice.driver.v1.DeleteCause;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.KeyResult;
import cacheservice.v1.Topology;
import io.grpc.Context;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.BiConsumer;

/** One caller's way to a value, or to the duty to load it, by docs/design/loading.md. */
final class Claiming<T> {
  /** How long a loader waits for another load, and any caller for a permit. */
  private static final long PATIENCE = 10 * SECOND;

  private static final int MAX_UNDECODABLE = 3;

  final StoredClient client;

  /** That of the lease, which is one of its own for an unshared load. */
  final String key;

  final String ownKey;
  final EntryOptions<T> options;
  final Scope scope;
  final Context context = Context.current();

  /**
   * Whether the key keeps getting values that this caller cannot decode, so that it loads without a
   * lease.
   */
  volatile boolean isCrowdedOut;

  private final CompletableFuture<Claim<T>> result = new CompletableFuture<>();
  private final List<Claim<?>> enclosing;
  private final Nodes nodes;
  private final Executor callbacks;
  private final long start = System.nanoTime();
  private final long deadline;

  /** No lease of this caller is older. */
  long askedAt = start;

  /** These count what has happened so far. The steps follow each other, and so need no lock. */
  private int undecodable;

  private int unsharedLoads;
  private int slowFailures;
  private int refusedPermits;

  Claiming(
      StoredClient client, String key, EntryOptions<T> options, Scope scope, Executor callbacks) {
    this.callbacks = callbacks;
    this.client = client;
    this.key = options.isUnshared ? key + "#" + UUID.randomUUID() : key;
    this.options = options;
    this.scope = scope;
    ownKey = Nodes.checked(key);
    nodes = client.nodes;
    enclosing = Claim.enclosing(client, context);
    deadline = start + Nodes.timeLeft(context, options.maxWait(client));
  }

  /** {@code first} is null unless the first read has been sent already. */
  CompletableFuture<Claim<T>> start(CompletableFuture<KeyResult> first) {
    if (first instanceof Call<?> sent) {
      askedAt = sent.start;
    }
    return follow(() -> {
      requireNotRecursive();
      if (first != null) {
        askNode(first);
      } else if (options.isCollection) {
        ask();
      } else {
        then(client.near.read(key, options.codec, true), this::useCopy);
      }
    });
  }

  /** For a caller that has just found an outage. */
  CompletableFuture<Claim<T>> startWithoutNodes() {
    return follow(() -> loadLocally(true));
  }

  /** Takes the first step, and ends the wait with the caller's context or with the client. */
  private CompletableFuture<Claim<T>> follow(Runnable step) {
    Context.CancellationListener listener =
        _ -> fail(left() > 0 ? new Cancelled("the caller has left") : late());
    context.addListener(listener, nodes.executor);
    nodes.track(result).whenComplete((_, _) -> context.removeListener(listener));
    then(completedFuture(null), (_, _) -> step.run());
    return result;
  }

  void requireNotRecursive() {
    for (var claim : enclosing) {
      if (claim.key().equals(key)) {
        throw new RecursiveLoad("the loader of " + Log.quoted(key) + " has asked for that key");
      }
    }
  }

  private void useCopy(Cached<T> found, Throwable error) {
    if (error != null) {
      fail(error);
    } else if (found == null) {
      ask();
    } else {
      deliver(new Claim<>(this, found, Answer.NONE, null));
    }
  }

  /** The time after which this caller's load is overdue, as far as the client knows. */
  long lease() {
    return options.lease > 0 ? (long) (options.lease * SECOND) : PATIENCE;
  }

  /**
   * Counts a call that leaves nothing in the cache, unless it has no value, or no node responds.
   */
  void count(Object value, Uncached reason) {
    var why = options.isUnshared ? options.whyUnshared : reason;
    if (value != null && why != null && client.isAvailable()) {
      client.uncached.add(ownKey, why);
    }
  }

  private long left() {
    return deadline - System.nanoTime();
  }

  private DeadlineExceeded late() {
    return new DeadlineExceeded(
        "the wait for " + Log.quoted(key) + " has ended; another caller may be loading it");
  }

  private void deliver(Claim<T> claim) {
    end(() -> {
      if (!result.complete(claim)) {
        claim.abandon();
      }
    });
  }

  private void fail(Throwable error) {
    end(() -> result.completeExceptionally(error));
  }

  /**
   * What the caller chains to the result runs for its tenant and in its context, so that a loader's
   * next load is still a nested one.
   */
  private void end(Runnable completion) {
    if (!result.isDone()) {
      enclosing.forEach(claim -> claim.addWait(System.nanoTime() - start));
    }
    context.run(() -> scope.run(completion));
  }

  private <R> void then(CompletableFuture<R> step, BiConsumer<R, Throwable> next) {
    step.whenComplete((value, error) -> {
      try {
        next.accept(value, Nodes.unwrapped(error));
      } catch (Throwable thrown) {
        fail(thrown);
      }
    });
  }

  private void ask() {
    if (result.isDone()) {
      return;
    }
    if (nodes.isDown() || undecodable == MAX_UNDECODABLE) {
      isCrowdedOut = !nodes.isDown();
      loadLocally(!isCrowdedOut);
    } else {
      askNode(null);
    }
  }

  private void askNode(CompletableFuture<KeyResult> first) {
    // Two loaders may be waiting for each other.
    boolean givesUp = !enclosing.isEmpty() && left() > PATIENCE && !needsPermit();
    // Only the topology says whether a nested load needs a permit.
    var call =
        enclosing.isEmpty()
            ? read(nodes.router.topology(), left(), first)
            : client
                .topology()
                .exceptionally(_ -> nodes.router.topology())
                .thenCompose(topology -> read(topology, givesUp ? PATIENCE : left(), null));
    var answer = new CompletableFuture<Answer>();
    call.whenComplete((response, error) -> {
      if (error != null) {
        answer.completeExceptionally(error);
      } else if (!answer.complete(response)) {
        new Claim<>(this, null, response, null).abandon();
      }
    });
    // A silent node gets a part of the time of a caller with a deadline, but one that makes it wait
    // for a load gets all. A caller that is nearly out of time must not take a healthy node for a
    // silent one, and go to the database.
    long quarter = Nodes.timeLeft(context, Long.MAX_VALUE) / 4;
    watch(answer, 250 * MS, Math.min(Math.max(quarter, 750 * MS), 2 * nodes.timeout));
    then(
        answer,
        (response, error) -> {
          if (error == null) {
            use(response);
          } else if (error instanceof OriginBusy && options.maxWait > 0 && left() > SECOND) {
            // Threads are kept out of a queue that is backed up, but this caller has chosen to
            // wait.
            nodes.unlessDone(result, SECOND / 2, this::ask);
          } else if (error instanceof DeadlineExceeded && !givesUp
              || error instanceof Overloaded && left() < nodes.timeout) {
            fail(error);
          } else if (Nodes.isTransient(error)
              || error instanceof Internal
              || error instanceof ResourceExhausted) {
            loadLocally(!(error instanceof DeadlineExceeded));
          } else {
            fail(error);
          }
        });
  }

  private CompletableFuture<Answer> read(
      Topology topology, long limit, CompletableFuture<KeyResult> first) {
    boolean mayQueue =
        topology.getMembersCount() == 0 || Origins.of(topology, key).getMaxConcurrentLoads() > 0;
    return new LeasedRead(nodes, request(topology).build(), limit, mayQueue, result, callbacks)
        .begin(first);
  }

  GetRequest.Builder request(Topology topology) {
    var request = options.leasedRead(key);
    if (!enclosing.isEmpty()) {
      request.setInLoader(true).getLeaseBuilder().setNeedsPermit(!sharesPermit(topology));
    }
    return request;
  }

  /** A node that hangs looks like one that waits for a load, so only a probe can end the call. */
  private void watch(CompletableFuture<?> answer, long delay, long limit) {
    Runnable giveUp = () -> answer.completeExceptionally(new Unavailable("no node responds"));
    nodes.unlessDone(
        answer,
        delay,
        () -> {
          var probe = nodes.probe();
          nodes.unlessDone(probe, limit, giveUp);
          probe.thenAcceptAsync(
              responds -> {
                if (responds) {
                  watch(answer, SECOND, 2 * nodes.timeout);
                } else {
                  giveUp.run();
                }
              },
              nodes.executor);
        });
  }

  private boolean needsPermit() {
    var topology = nodes.router.topology();
    return Origins.of(topology, key).getMaxConcurrentLoads() > 0 && !sharesPermit(topology);
  }

  private boolean sharesPermit(Topology topology) {
    return enclosing.stream()
        .map(claim -> Origins.of(topology, claim.key()))
        .anyMatch(Origins.of(topology, key)::equals);
  }

  private void use(Answer answer) {
    var response = answer.response();
    Cached<T> found;
    try {
      found = valueIn(response);
    } catch (WrongKind | Error error) {
      new Claim<>(this, null, answer, null).abandon();
      throw error;
    }
    boolean isAwaitedCollection = found != null && response.getOutcome() == GET_OUTCOME_MISS;
    if (found == null && response.getVerify()) {
      then(new Claim<>(this, null, answer, null).abandon(), (_, _) -> replaceUndecodable(response));
    } else if (found != null || !response.getLeaseToken().isEmpty()) {
      deliver(new Claim<>(this, found, isAwaitedCollection ? Answer.NONE : answer, null));
    } else {
      replaceUndecodable(response);
    }
  }

  private Cached<T> valueIn(GetResponse response) {
    var outcome = response.getOutcome();
    if (options.isCollection && (outcome == GET_OUTCOME_HIT || outcome == GET_OUTCOME_STALE)) {
      throw new WrongKind(Log.quoted(key) + " holds a value");
    }
    if (options.isCollection && response.getAwaitedLoad() == AwaitedLoad.AWAITED_LOAD_COLLECTION) {
      outcome = GET_OUTCOME_HIT;
    }
    return Values.decodeOrMiss(key, outcome, response.getValue(), options.codec);
  }

  private void replaceUndecodable(GetResponse response) {
    then(
        deleteUndecodable(response),
        (_, error) -> {
          undecodable = error == null ? undecodable + 1 : MAX_UNDECODABLE;
          ask();
        });
  }

  /** Only that version is deleted: another caller may have replaced it, or be loading. */
  CompletableFuture<KeyResult> deleteUndecodable(GetResponse response) {
    long limit = Math.min(nodes.timeout, left() / 2);
    return nodes
        .call(Operation.of(GetRequest.newBuilder().setKey(key).build()), limit, callbacks)
        .thenApply(KeyResult::getGet)
        .thenCompose(entry ->
            spares(entry)
                    || entry.getVersion() == 0
                    || !entry.getValue().equals(response.getValue())
                ? completedFuture(null)
                : client.discard(
                    key, entry.getVersion(), DeleteCause.DELETE_CAUSE_UNDECODABLE, limit));
  }

  /** Delivers the caller's stand-in for a recent placeholder, if it has one. */
  private boolean spares(GetResponse entry) {
    if (options.ifReserved == null
        || !entry.getValue().equals(Reservation.PLACEHOLDER)
        || entry.getAgeSeconds() >= Reservation.SPARED_SECONDS) {
      return false;
    }
    deliver(
        new Claim<>(
            this,
            new Cached<>(options.ifReserved.apply(entry.getVersion()), false),
            Answer.NONE,
            null));
    return true;
  }

  /** Follows "Within a process" in clients/conformance/PROTOCOL.md. */
  private void loadLocally(boolean isInOutage) {
    if (result.isDone() || nodes.isClosed()) {
      return;
    } // A close may fail the call to the node before it fails the result.
    var running = client.localLoads.running;
    var other = unsharedLoads < 2 ? running.get(key) : null;
    if (other != null) {
      awaitLocal(other, isInOutage);
      return;
    }
    var topology = nodes.router.topology();
    Runnable freePermit =
        isInOutage && !sharesPermit(topology) ? client.origins.admit(topology, key) : () -> {};
    if (freePermit == null) {
      queue();
      return;
    }
    var own = new LocalLoads.Load(freePermit);
    if (unsharedLoads >= 2 || running.putIfAbsent(key, own) == null) {
      begin(own);
    } else {
      freePermit.run();
      loadLocally(isInOutage);
    }
  }

  /** Tries the cache and the permits again after a pause. */
  private void queue() {
    long patience = permitPatience();
    if (patience <= 0) {
      fail(
          new OriginBusy(
              Log.quoted(key) + " could not be loaded: no node responds, and " + Origins.AT_LIMIT));
    } else {
      nodes.unlessDone(
          result, Math.min(patience, Nodes.backoff(refusedPermits++, SECOND)), this::ask);
    }
  }

  /** It ends before the caller's wait, so that the caller learns why. */
  private long permitPatience() {
    long limit = deadline - start;
    return Math.min(options.maxWait > 0 ? Long.MAX_VALUE : PATIENCE, limit - limit / 10)
        - (System.nanoTime() - start);
  }

  private void awaitLocal(LocalLoads.Load other, boolean isInOutage) {
    other.enter();
    result.whenComplete((_, _) -> other.leave());
    var ended = new CompletableFuture<Outcome>();
    nodes.unlessDone(ended, left(), () -> fail(late()));
    other.thenAcceptAsync(ended::complete, nodes.executor);
    other.late.thenAcceptAsync(this::takes, nodes.executor);
    then(
        ended,
        (outcome, _) -> {
          client.localLoads.running.remove(key, other);
          if (takes(outcome)) {
            return;
          }
          if (outcome.slowFailure() != null && ++slowFailures == 2) {
            var kind =
                outcome.slowFailure() == ERROR_KIND_OTHER
                    ? Map.of("error_kind", "OTHER")
                    : Map.<String, String>of();
            fail(
                new LoadFailed(
                        Log.quoted(key)
                            + " could not be loaded: two loads in a row have failed slowly")
                    .with(kind));
            return;
          }
          unsharedLoads += outcome.decides() ? 1 : 0;
          loadLocally(isInOutage);
        });
  }

  /** Delivers the value of another caller's load, if it has one. */
  private boolean takes(Outcome outcome) {
    var entry = outcome.entry();
    var found =
        entry == null
            ? null
            : Values.decodeOrMiss(
                key,
                entry.getAbsent() ? GET_OUTCOME_ABSENT : GET_OUTCOME_HIT,
                entry.getValue(),
                options.codec);
    if (found != null) {
      deliver(new Claim<>(this, found, new Answer(GetResponse.getDefaultInstance(), true), null));
    }
    return found != null;
  }

  private void begin(LocalLoads.Load load) {
    load.whenComplete((_, _) -> client.localLoads.running.remove(key, load));
    result.whenComplete((_, error) -> {
      if (error != null) {
        load.end(Outcome.NONE);
      }
    });
    var permit =
        enclosing.isEmpty()
            ? client.localLoads.admit(load)
            : CompletableFuture.<Void>completedFuture(null);
    var why =
        Log.quoted(key)
            + " could not be loaded: no node responds, and "
            + client.localLoads.limit
            + " loads are running";
    nodes.unlessDone(
        permit,
        Math.min(options.maxWait > 0 ? Long.MAX_VALUE : PATIENCE, left() - left() / 10),
        () -> fail(new OriginBusy(why)));
    permit.thenRunAsync(
        () -> {
          nodes.unlessDone(load, lease(), () -> load.complete(Outcome.NONE));
          deliver(new Claim<>(this, null, Answer.NONE, load));
        },
        nodes.executor);
  }
}
