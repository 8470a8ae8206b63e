package cacheservice.near;

import cacheservice.NearCache;
import cacheservice.Scope;
import cacheservice.v1.KeySet;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Function;

/** The near cache of one client. It decides which copies and leases to ask for, and keeps a stream to each node. Times are nanoseconds. */
public final class Holder {
  /** No longer key is valid, and a very long one would end the stream. */
  private static final int MAX_KEY_LENGTH = 3 * 1_024;

  /** The way to a node. It is the same object until its channel is shut down. */
  public interface Node {
    ManagedChannel channel();

    /** Returns new ones for each call. */
    Metadata headers();
  }

  private record ExactKeys(boolean byDefault, Set<String> exceptions) {
    boolean contains(String key) {
      return byDefault != (!exceptions.isEmpty() && exceptions.contains(key.substring(0, Math.max(0, key.indexOf(':')))));
    }
  }

  final Copies copies;
  final ReadCounts counts = new ReadCounts();
  final Clocks clocks;
  final ScheduledExecutorService timer;
  private final Allowance allowance = new Allowance();
  private final NearCache option;
  private final Function<String, Node> primaryOf;
  private final Executor executor;
  private final Map<Node, HoldStream> streams = new ConcurrentHashMap<>();
  private volatile ExactKeys exactKeys = new ExactKeys(false, Set.of());
  private boolean isClosed;

  /**
   * @param primaryOf returns null if a key's primary is not usable
   * @param executor opens the streams
   */
  public Holder(NearCache option, Function<String, Node> primaryOf, Executor executor, ScheduledExecutorService timer) {
    this(option, primaryOf, executor, timer, new Clocks());
  }

  Holder(NearCache option, Function<String, Node> primaryOf, Executor executor, ScheduledExecutorService timer, Clocks clocks) {
    this.option = option;
    this.primaryOf = primaryOf;
    this.executor = executor;
    this.timer = timer;
    this.clocks = clocks;
    copies = new Copies(option.maxBytes());
  }

  /** Takes the keys of a new topology, and gives up the streams to the nodes that the router has given up. */
  public void follow(KeySet keys) {
    exactKeys = new ExactKeys(keys.getByDefault(), Set.copyOf(keys.getExceptionsList()));
    streams.forEach((node, stream) -> {
      if (node.channel().isShutdown() && streams.remove(node, stream)) stream.release();
    });
  }

  /** Whether the key's namespace has {@code near_cache = true}, so that its writes may wait, even if this client keeps no copies. */
  public boolean isExact(String key) { return exactKeys.contains(key); }

  /** Returns the key's copy if it may be served now, or else null. */
  public Copy find(String key) {
    var copy = copies.find(key);
    if (copy == null) return null;
    var terms = copy.lease.terms;
    long now = clocks.nanos(), wallMs = clocks.wallMs();
    // These terms may have come behind the recall of the copy, so that is checked last.
    if (terms == null || !terms.end.isAhead(now, wallMs) || !copy.end.isAhead(now, wallMs) || copy.isDropped) return null;
    if (now - terms.renewAt >= 0 && !terms.isRenewed) {
      terms.isRenewed = true;
      copy.lease.stream.request(List.of(), false, Long.MAX_VALUE);
    }
    return copy;
  }

  /**
   * Counts reads, and asks for the leases and copies that they lack. Returns null if there is nothing to wait for. The
   * future is completed in a thread that must not run the application's code.
   */
  public CompletableFuture<Void> ask(List<String> keys, boolean mayLoad, long patience) {
    Map<HoldStream, List<String>> plan = null;
    for (var key : keys) {
      if (!covers(key)) continue;
      var copy = copies.find(key);
      boolean hasCopy = copy != null && clocks.isAhead(copy.end);
      var lease = hasCopy ? leaseToRenew(copy, mayLoad) : leaseForCopy(key);
      if (lease == null || clocks.nanos() - lease.pausedUntil < 0) continue;
      if (plan == null) plan = new HashMap<>();
      var reads = plan.computeIfAbsent(lease.stream, stream -> new ArrayList<>());
      if (!hasCopy) reads.add(key);
    }
    if (plan == null) return null;
    var responses = new ArrayList<CompletableFuture<Void>>();
    plan.forEach((stream, reads) -> Optional.ofNullable(stream.request(reads, mayLoad, patience)).ifPresent(responses::add));
    return responses.isEmpty() ? null : CompletableFuture.allOf(responses.toArray(CompletableFuture[]::new));
  }

  private Lease leaseToRenew(Copy copy, boolean mayLoad) {
    var terms = copy.lease.terms;
    return mayLoad && copy.isMissing() || terms != null && clocks.isAhead(terms.end) ? null : copy.lease;
  }

  private Lease leaseForCopy(String key) {
    var node = counts.isRepeated(key) && !key.isEmpty() && key.length() <= MAX_KEY_LENGTH ? primaryOf.apply(key) : null;
    if (node == null || !allowance.take(copies.hits.sum())) return null;
    var stream = streams.get(node);
    if (stream != null && !stream.isDueForRetry()) return isExact(key) ? stream.exact : stream.inexact;
    open(node, stream);
    return null;
  }

  private synchronized void open(Node node, HoldStream ended) {
    if (isClosed || streams.get(node) != ended) return;
    var stream = new HoldStream(this);
    streams.put(node, stream);
    executor.execute(Context.ROOT.wrap(() -> stream.open(node.channel(), node.headers())));
  }

  /** Whether a write can concern any copy or request. */
  public boolean hasStreams() { return !streams.isEmpty(); }

  /** Call it when the client's own write begins, and when it has ended in any way. */
  public void written(String key) {
    if (!covers(key)) return;
    for (var stream : streams.values()) stream.overtake(key);
    if (copies.find(key) != null) changed(key);
  }

  /** Call it when the client's own invalidation has ended in any way. */
  public void invalidated() {
    if (!option.prefixes().isEmpty()) streams.values().forEach(HoldStream::voidLeases);
  }

  void changed(String key) {
    var copy = copies.drop(key);
    if (copy != null && !copy.hasPaid()) counts.backOff(key);
  }

  /** Whether the client's own option asks for copies of the key, as it is stored or as a tenant has named it. */
  boolean isNamed(String key) {
    var prefixes = option.prefixes();
    if (prefixes.isEmpty()) return false;
    var named = Scope.callerKey(key);
    for (int i = 0; i < prefixes.size(); i++) if (key.startsWith(prefixes.get(i)) || named.startsWith(prefixes.get(i))) return true;
    return false;
  }

  /** Whether the key may have a copy. */
  public boolean covers(String key) { return option.isOn() && (isNamed(key) || isExact(key)); }

  public NearCache.Stats stats() { return copies.stats(); }

  /** Drops all copies. The future is complete when the nodes know of it. */
  public CompletableFuture<Void> close() {
    synchronized (this) {
      isClosed = true;
    }
    streams.values().forEach(HoldStream::release);
    return CompletableFuture.allOf(streams.values().stream().map(stream -> stream.closed).toArray(CompletableFuture[]::new));
  }
}
