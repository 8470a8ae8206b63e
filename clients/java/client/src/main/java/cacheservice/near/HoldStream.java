package cacheservice.near;

import static cacheservice.near.Clocks.MS;
import static java.util.concurrent.TimeUnit.SECONDS;

import cacheservice.driver.v1.DriverServiceGrpc;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.HoldRequest;
import cacheservice.driver.v1.HoldResponse;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.LeaseOptions;
import cacheservice.driver.v1.Recall;
import cacheservice.near.Clocks.Moment;
import com.google.common.util.concurrent.MoreExecutors;
import io.grpc.*;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.*;
import java.util.concurrent.CompletableFuture;
import java.util.logging.Logger;

/**
 * The stream to one node: it asks for leases and copies, and applies the grants and recalls. It does so in the thread of
 * the transport, because a write is waiting and the client's own threads run the application's callbacks.
 */
final class HoldStream extends ClientCall.Listener<HoldResponse> {
  static final int MAX_KEYS = 1_000;
  private static final int MAX_BYTES = 100_000, MAX_IN_FLIGHT = 256;
  private static final long RETRY = 1_000 * MS;
  /** Stands for a copy without an end. It is ten years. */
  private static final long MAX_KEEP_MS = 3_650 * 86_400_000L;

  /** Is complete when its response has been applied, or the stream has ended. */
  private static final class Request extends CompletableFuture<Void> {
    final List<String> keys = new ArrayList<>();
    Moment askedAt;
    long id;
  }

  final Lease exact, inexact;
  final Uses uses;
  /** Is complete when the node has ended the call. */
  final CompletableFuture<Void> closed = new CompletableFuture<>();
  private final Holder holder;
  private final Clocks clocks;
  private final Deque<Request> inFlight = new ArrayDeque<>();
  /** The request that may bring each key's copy. A write of the client's own takes its key out. */
  private final Map<String, Request> asked = new HashMap<>();
  /** Null until the stream is open, and once it has ended. */
  private ClientCall<HoldRequest, HoldResponse> call;
  private long lastId, lastVoidId, retryAt;
  private volatile boolean hasEnded;

  HoldStream(Holder holder) {
    this.holder = holder;
    clocks = holder.clocks;
    exact = new Lease(this, clocks.nanos());
    inexact = new Lease(this, clocks.nanos());
    uses = new Uses(holder.timer, this::send);
  }

  /** Whether a message with so many keys, of so many bytes, takes another. */
  static boolean hasRoom(int keys, int bytes) { return keys < MAX_KEYS && bytes < MAX_BYTES; }

  /** May block, to load classes and to find the host's name. */
  void open(Channel channel, Metadata headers) {
    var first = HoldRequest.newBuilder().setHolder(hostName() + "/" + ProcessHandle.current().pid());
    var opened = channel.newCall(DriverServiceGrpc.getHoldMethod(), CallOptions.DEFAULT.withExecutor(MoreExecutors.directExecutor()));
    opened.start(this, headers);
    opened.request(1);
    synchronized (this) {
      if (!hasEnded) {
        call = opened;
        send(first);
        return;
      }
    }
    opened.cancel("the near cache has ended", null);
  }

  /** Whether the stream has ended so long ago that another should be opened. */
  boolean isDueForRetry() { return hasEnded && clocks.nanos() - retryAt >= 0; }

  /**
   * Asks for the leases, and for copies of the keys. Returns the last request to wait for, or null if no response is
   * likely within {@code patience}.
   */
  synchronized CompletableFuture<Void> request(List<String> keys, boolean mayLoad, long patience) {
    if (call == null || !inFlight.isEmpty() && clocks.nanos() - inFlight.getFirst().askedAt.nanos() >= patience) return null;
    var request = new Request();
    var message = HoldRequest.newBuilder();
    int bytes = 0;
    for (var key : keys) {
      if (inFlight.size() == MAX_IN_FLIGHT || !hasRoom(request.keys.size(), bytes)) break;
      if (asked.putIfAbsent(key, request) != null) continue;
      request.keys.add(key);
      bytes += 3 * key.length();
      var read = GetRequest.newBuilder().setKey(key);
      message.addReads(KeyOperation.newBuilder().setGet(mayLoad ? read.setLease(LeaseOptions.getDefaultInstance()) : read));
    }
    if (request.keys.isEmpty() && !inFlight.isEmpty()) return inFlight.getLast();
    request.id = ++lastId;
    request.askedAt = clocks.now();
    inFlight.add(request);
    send(message.setRequestId(request.id));
    return request;
  }

  /** Keeps the requests in flight from bringing a copy of the key. */
  synchronized void overtake(String key) { asked.remove(key); }

  /** Ends the leases, and takes none from the requests in flight. The next ones come behind all recalls until now. */
  synchronized void voidLeases() {
    lastVoidId = lastId;
    endLeases();
  }

  @Override public void onMessage(HoldResponse response) {
    Request answered = null;
    synchronized (this) {
      if (call == null) return;
      if (response.hasRecall()) recall(response.getRecall());
      if (response.getRequestId() != 0) answered = grant(response);
      if (call != null) call.request(1);
    }
    if (answered != null) answered.complete(null);
  }

  private void recall(Recall recall) {
    if (recall.getEndsLeases()) endLeases();
    if (recall.getAll()) dropCopies();
    recall.getKeysList().forEach(holder::changed);
    send(HoldRequest.newBuilder().setConfirmed(recall.getNumber()));
  }

  private Request grant(HoldResponse response) {
    var request = inFlight.getFirst();
    if (request.id != response.getRequestId()) throw new IllegalStateException("the node has skipped request " + request.id);
    for (int i = 0; i < request.keys.size(); i++) {
      var key = request.keys.get(i);
      if (!asked.remove(key, request) || i >= response.getCopiesCount()) continue;
      if (keep(key, response.getCopies(i), request.askedAt)) holder.counts.restart(key);
      else holder.counts.backOff(key);
    }
    if (request.id > lastVoidId) {
      exact.extend(request.askedAt, response.getExactLeaseMs(), clocks.nanos());
      inexact.extend(request.askedAt, response.getLeaseMs(), clocks.nanos());
    }
    return inFlight.removeFirst();
  }

  private boolean keep(String key, cacheservice.driver.v1.Copy granted, Moment askedAt) {
    if (!granted.getResult().hasGet() || !granted.getExact() && !holder.isNamed(key)) return false;
    var found = granted.getResult().getGet();
    var end = askedAt.after(granted.getKeepMs() > 0 ? Math.min(granted.getKeepMs(), MAX_KEEP_MS) : MAX_KEEP_MS);
    return holder.copies.add(new Copy(holder.copies, key, found.getOutcome(), found.getValue(), granted.getExact() ? exact : inexact, end));
  }

  @Override public void onClose(Status status, Metadata trailers) {
    Logger.getLogger("cacheservice").fine(() -> "a stream of the near cache has ended: " + status);
    end();
    closed.complete(null);
  }

  /** Drops the copies, and then tells the node, so that no write waits for them. */
  void release() {
    var open = end();
    if (open == null) {
      closed.complete(null);
      return;
    }
    open.sendMessage(uses.take().setRelease(true).build());
    open.halfClose();
    open.request(Integer.MAX_VALUE); // The call ends only when its remaining messages have been read.
    holder.timer.schedule(() -> open.cancel("the near cache has ended", null), 1, SECONDS);
  }

  /** Returns the call if it was open. Nothing else uses it from now on. */
  private ClientCall<HoldRequest, HoldResponse> end() {
    ClientCall<HoldRequest, HoldResponse> open;
    List<Request> unanswered;
    synchronized (this) {
      if (hasEnded) return null;
      open = call;
      call = null;
      retryAt = clocks.nanos() + RETRY;
      hasEnded = true;
      endLeases();
      dropCopies();
      unanswered = List.copyOf(inFlight);
      inFlight.clear();
      asked.clear();
    }
    unanswered.forEach(request -> request.complete(null));
    return open;
  }

  private void endLeases() { exact.terms = inexact.terms = null; }

  private void dropCopies() { holder.copies.dropIf(copy -> copy.lease.stream == this); }

  private synchronized void send(HoldRequest.Builder message) { if (call != null) call.sendMessage(message.build()); }

  private static String hostName() {
    try {
      return InetAddress.getLocalHost().getHostName();
    } catch (UnknownHostException error) {
      return System.getenv().getOrDefault("HOSTNAME", "unknown");
    }
  }
}
