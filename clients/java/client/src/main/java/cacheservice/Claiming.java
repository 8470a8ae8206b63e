package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static cacheservice.v1.GetOutcome.*;

import cacheservice.CacheServiceException.*;
import cacheservice.LocalLoads.Outcome;
import cacheservice.Nodes.Kind;
import cacheservice.driver.v1.LeaseOptions;
import cacheservice.v1.*;
import io.grpc.Context;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.BiConsumer;

/** One caller's way to a value, or to the duty to load it. The rules are those of docs/design/loading.md. */
final class Claiming<T> {
  /** How long a loader waits for another load, and any caller for a permit. */
  private static final long PATIENCE = 10 * SECOND;

  final StoredClient client;
  /** That of the lease, which is one of its own for an unshared load. */
  final String key;
  final String ownKey;
  final EntryOptions<T> options;
  final Scope scope;
  final Context context = Context.current();
  final List<String> enclosing;
  final CompletableFuture<Claim<T>> result;
  private final Nodes nodes;
  private final Executor callbacks;
  private final long deadline;
  /** Whether the key keeps getting values that this caller cannot decode, so that it loads without a lease. */
  volatile boolean isCrowdedOut;

  Claiming(StoredClient client, String key, EntryOptions<T> options, Scope scope, Executor callbacks) {
    this.callbacks = callbacks;
    this.client = client;
    this.key = options.isUnshared ? key + "#" + UUID.randomUUID() : key;
    ownKey = key;
    this.options = options;
    this.scope = scope;
    nodes = client.nodes;
    result = nodes.newFuture();
    enclosing = Claim.enclosingKeys(client);
    deadline = System.nanoTime() + Nodes.timeLeft(context, options.maxWait > 0 ? (long) (options.maxWait * SECOND) : client.maxWait);
  }

  CompletableFuture<Claim<T>> start() {
    Context.CancellationListener listener = cancelled -> fail(left() > 0 ? new Cancelled("the caller has left") : late());
    context.addListener(listener, nodes.executor);
    result.whenComplete((claim, error) -> context.removeListener(listener));
    if (enclosing.contains(Nodes.checked(key))) fail(new RecursiveLoad("the loader of " + Log.quoted(key) + " has asked for that key"));
    else then(client.near.read(key, options.codec, true), this::useCopy);
    return result;
  }

  private void useCopy(Cached<T> found, Throwable error) {
    if (error != null) fail(error);
    else if (found == null) ask(0);
    else deliver(new Claim<>(this, found, GetOrLeaseResponse.getDefaultInstance(), null));
  }

  /** The time after which this caller's load is overdue, as far as the client knows. */
  long lease() { return options.lease > 0 ? (long) (options.lease * SECOND) : PATIENCE; }

  private long left() { return deadline - System.nanoTime(); }

  private DeadlineExceeded late() { return new DeadlineExceeded("the wait for " + Log.quoted(key) + " has ended; another caller may be loading it"); }

  /** What the caller chains to the result runs for its tenant and in its context, so that a loader's next load is still a nested one. */
  private void deliver(Claim<T> claim) { context.run(() -> scope.run(() -> { if (!result.complete(claim)) claim.abandon(); })); }

  private void fail(Throwable error) { context.run(() -> scope.run(() -> result.completeExceptionally(error))); }

  private <R> void then(CompletableFuture<R> step, BiConsumer<R, Throwable> next) {
    step.whenComplete((value, error) -> {
      try {
        next.accept(value, Nodes.unwrapped(error));
      } catch (Throwable thrown) {
        fail(thrown);
      }
    });
  }

  private void ask(int undecodable) {
    if (result.isDone()) return;
    if (nodes.isDown() || undecodable == 3) {
      isCrowdedOut = !nodes.isDown();
      loadLocally(0, 0);
      return;
    }
    // Two loaders may be waiting for each other.
    boolean givesUp = !enclosing.isEmpty() && left() > PATIENCE && !needsPermit();
    // Only the topology says whether a nested load needs a permit.
    var call = enclosing.isEmpty() ? read(nodes.router.topology(), left())
        : client.topology().exceptionally(error -> nodes.router.topology()).thenCompose(topology -> read(topology, givesUp ? PATIENCE : left()));
    var answer = new CompletableFuture<GetOrLeaseResponse>();
    call.whenComplete((response, error) -> {
      if (error != null) answer.completeExceptionally(error);
      else if (!answer.complete(response)) new Claim<>(this, null, response, null).abandon();
    });
    // A silent node gets a part of the time of a caller with a deadline, but one that makes it wait for a load gets all.
    // A caller that is nearly out of time must not take a healthy node for a silent one, and go to the database.
    long quarter = Nodes.timeLeft(context, Long.MAX_VALUE) / 4;
    watch(answer, 250 * MS, Math.min(Math.max(quarter, 750 * MS), 2 * nodes.timeout));
    then(answer, (response, error) -> {
      if (error == null) use(response, undecodable);
      // Threads are kept out of a queue that is backed up, but this caller has chosen to wait.
      else if (error instanceof OriginBusy && options.maxWait > 0 && left() > SECOND) nodes.unlessDone(result, SECOND / 2, () -> ask(undecodable));
      else if (error instanceof DeadlineExceeded && !givesUp || error instanceof Overloaded && left() < nodes.timeout) fail(error);
      else if (Nodes.isTransient(error) || error instanceof Internal || error instanceof ResourceExhausted) loadLocally(0, 0);
      else fail(error);
    });
  }

  private CompletableFuture<GetOrLeaseResponse> read(Topology topology, long limit) {
    boolean isNested = !enclosing.isEmpty();
    var request = cacheservice.driver.v1.GetRequest.newBuilder().setKey(key).setLeaseSeconds(options.lease).setInLoader(isNested)
        .setLease(LeaseOptions.newBuilder().setNeedsPermit(isNested && !sharesPermit(topology)));
    boolean mayQueue = topology.getMembersCount() == 0 || originOf(topology, key).getMaxConcurrentLoads() > 0;
    return new LeasedRead(nodes, request.build(), limit, mayQueue, result, callbacks).result;
  }

  /** A node that hangs looks like one that waits for a load, so only a probe can end the call. */
  private void watch(CompletableFuture<?> answer, long delay, long limit) {
    Runnable giveUp = () -> answer.completeExceptionally(new Unavailable("no node responds"));
    nodes.unlessDone(answer, delay, () -> {
      var probe = nodes.probe();
      nodes.unlessDone(probe, limit, giveUp);
      probe.thenAcceptAsync(responds -> {
        if (responds) watch(answer, SECOND, 2 * nodes.timeout);
        else giveUp.run();
      }, nodes.executor);
    });
  }

  private boolean needsPermit() {
    var topology = nodes.router.topology();
    return originOf(topology, key).getMaxConcurrentLoads() > 0 && !sharesPermit(topology);
  }

  private boolean sharesPermit(Topology topology) {
    return enclosing.stream().map(each -> originOf(topology, each)).anyMatch(originOf(topology, key)::equals);
  }

  private static OriginSettings originOf(Topology topology, String key) {
    var origins = topology.getOriginsList();
    return origins.stream().filter(origin -> origin.getNamespacesList().contains(StoredClient.namespaceOf(key))).findFirst()
        .orElse(origins.isEmpty() ? OriginSettings.getDefaultInstance() : origins.get(0));
  }

  private void use(GetOrLeaseResponse response, int undecodable) {
    Cached<T> found;
    try {
      found = Values.decodeOrMiss(key, response.getOutcome(), response.getValue(), options.codec);
    } catch (Error error) {
      new Claim<>(this, null, response, null).abandon();
      throw error;
    }
    if (found != null || !response.getLeaseToken().isEmpty()) {
      deliver(new Claim<>(this, found, response, null));
      return;
    }
    // Only the undecodable version is deleted: another caller may have replaced it, or be loading.
    long limit = Math.min(nodes.timeout, left() / 2);
    var deleted = nodes.call(CacheServiceGrpc.getGetMethod(), Kind.PLAIN, limit, GetRequest.newBuilder().setKey(key).build())
        .thenCompose(entry -> spares(entry) || entry.getVersion() == 0 || !entry.getValue().equals(response.getValue())
            ? CompletableFuture.completedFuture(null)
            : client.delete(DeleteRequest.newBuilder().setKey(key).setIfVersion(entry.getVersion()), limit, callbacks));
    then(deleted, (unused, error) -> ask(error == null ? undecodable + 1 : 3));
  }

  /** Delivers the caller's stand-in for a recent placeholder, if it has one. */
  private boolean spares(GetResponse entry) {
    if (options.ifReserved == null || !entry.getValue().equals(Reservation.PLACEHOLDER)) return false;
    if (entry.getAgeSeconds() >= Reservation.SPARED_SECONDS) return false;
    deliver(new Claim<>(this, new Cached<>(options.ifReserved.apply(entry.getVersion()), false), GetOrLeaseResponse.getDefaultInstance(), null));
    return true;
  }

  /** Follows "Within a process" in clients/conformance/PROTOCOL.md. The counts are of the loads that were waited for. */
  private void loadLocally(int unshared, int slowFailures) {
    if (result.isDone() || nodes.isClosed()) return; // A close may fail the call to the node before it fails the result.
    var own = new LocalLoads.Load();
    var other = unshared < 2 ? client.localLoads.running.putIfAbsent(key, own) : null;
    if (other == null) {
      begin(own);
      return;
    }
    var ended = new CompletableFuture<Outcome>();
    nodes.unlessDone(ended, left(), () -> fail(late()));
    other.thenAcceptAsync(ended::complete, nodes.executor);
    other.late.thenAcceptAsync(this::takes, nodes.executor);
    then(ended, (outcome, unused) -> {
      client.localLoads.running.remove(key, other);
      if (takes(outcome)) return;
      if (outcome.slowFailure() != null && slowFailures == 1) {
        var kind = outcome.slowFailure() == ErrorKind.ERROR_KIND_OTHER ? Map.of("error_kind", "OTHER") : Map.<String, String>of();
        fail(new LoadFailed(Log.quoted(key) + " could not be loaded: two loads in a row have failed slowly").with(kind));
      } else {
        loadLocally(unshared + (outcome.decides() ? 1 : 0), slowFailures + (outcome.slowFailure() != null ? 1 : 0));
      }
    });
  }

  /** Delivers the value of another caller's load, if it has one. */
  private boolean takes(Outcome outcome) {
    var entry = outcome.entry();
    var found = entry == null ? null
        : Values.decodeOrMiss(key, entry.getAbsent() ? GET_OUTCOME_ABSENT : GET_OUTCOME_HIT, entry.getValue(), options.codec);
    if (found != null) deliver(new Claim<>(this, found, GetOrLeaseResponse.newBuilder().setWaited(true).build(), null));
    return found != null;
  }

  private void begin(LocalLoads.Load load) {
    load.whenComplete((outcome, error) -> client.localLoads.running.remove(key, load));
    result.whenComplete((claim, error) -> { if (error != null) load.complete(Outcome.NONE); });
    var permit = enclosing.isEmpty() ? client.localLoads.admit(load) : CompletableFuture.<Void>completedFuture(null);
    var why = Log.quoted(key) + " could not be loaded: no node responds, and " + client.localLoads.limit + " loads are running";
    nodes.unlessDone(permit, Math.min(options.maxWait > 0 ? Long.MAX_VALUE : PATIENCE, left() - left() / 10), () -> fail(new OriginBusy(why)));
    permit.thenRunAsync(() -> {
      nodes.unlessDone(load, lease(), () -> load.complete(Outcome.NONE));
      deliver(new Claim<>(this, null, GetOrLeaseResponse.getDefaultInstance(), load));
    }, nodes.executor);
  }
}
